"""Whatever a stranger, a site or a hub sends is either understood or refused with the foreseen error."""

import json
import math
from contextlib import suppress

import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.compression.base import Compressor
from disttrain.compression.means.codecs import VectorRun
from disttrain.core.errors import UserError
from disttrain.hub.averaging.coordinator_mean import can_average, codec_spec_for
from disttrain.hub.private import keys
from disttrain.hub.private.invitations import read_key
from disttrain.hub.private.owner import with_claim
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.private.vetting import Author, WorkerAuthors, vetted_spec
from disttrain.hub.protocol import private_coordinator, private_metrics, rules, sites
from disttrain.hub.protocol.messages import AveragingRequest, CodecSpec, Contribution, Notice, Progress, Record, Validation
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.run_state import new_spec
from disttrain.hub.store.access import access_to, is_from_a_site
from disttrain.hub.store.base import Damaged, Refused
from disttrain.hub.store.join_lines import JoinLine, OwnerLine, SiteLine
from disttrain.hub.store.members import MemberList, SiteMember
from disttrain.hub.store.places import HubPlace
from disttrain.hub.store.secret import Secret
from disttrain.hub.store.signing import Signer
from disttrain.recording.status.view import plain
from tests.hub.store.memory import MemoryStore

OWNER = OwnerLine(Secret(b"o" * 16), HubPlace("127.0.0.1", 1, pin=bytes(32)))
LINE = SiteLine(Secret(b"i" * 16), OWNER.place, OWNER.run, OWNER.owners_key)
OWN, INVITATION = Secret(b"s" * 16), Signer(LINE.secret, LINE.run)
INVITED = MemberList(sites={1: SiteMember(name="north", invitation_key=INVITATION.public_key, invitation_hash=LINE.secret.run)})
CLAIM = keys.identity_of(OWN, LINE.run).model_dump_json().encode()
ADMITTED = keys.with_keys(OWNER.secret, with_claim(LINE.run, 1, INVITATION.signed("claim/1", CLAIM), INVITED))
ODD = st.sampled_from([None, True, "", "x", [], {}, -1, 0, 1, 2**31, 10**400, math.nan, math.inf, 1e308]) | st.integers()


@st.composite
def cut_up(draw, data):
    start = draw(st.integers(0, len(data)))
    return data[:start] + draw(st.binary(max_size=4)) + data[start + draw(st.sampled_from([0, 1, 4, len(data)])) :]


@st.composite
def with_an_odd_value(draw, tree):
    if not tree or not isinstance(tree, dict | list) or draw(st.integers(0, 9)) == 9:
        return draw(ODD)
    key, changed = draw(st.sampled_from(list(tree) if isinstance(tree, dict) else range(len(tree)))), tree.copy()
    changed[key] = draw(with_an_odd_value(tree[key]))
    return changed


def mutated(data):
    return cut_up(data) | with_an_odd_value(json.loads(data)).map(lambda tree: json.dumps(tree).encode())


@pytest.mark.parametrize("line", [OWNER, LINE])
@given(data=st.data())
def test_a_mistyped_line_is_never_another_runs_and_shows_no_secret(line, data):
    assert JoinLine.parse(line.text()) == line
    kind, _, rest = line.text().partition("-")
    said = f"{line} {line!r} {plain(line.text())}"
    try:
        parsed = JoinLine.parse(f"{kind}-{data.draw(cut_up(rest.encode())).decode('latin-1')}")
        assert (parsed.secret, parsed.run, parsed.owners_key) == (line.secret, line.run, line.owners_key)
    except UserError as error:
        said += str(error)
    assert line.secret.text() not in said


@given(mutated(ADMITTED.encode()))
def test_lists_of_members(data):
    with suppress(Refused):
        members = MemberList.decode(data)
        assert MemberList.decode(members.encode()) == members


@given(mutated(CLAIM))
def test_claims(claim):
    with suppress(ValueError):
        assert keys.with_keys(OWNER.secret, with_claim(LINE.run, 1, INVITATION.signed("claim/1", claim), INVITED)).sites[1].keys


@given(data=mutated(json.dumps({"secret": OWN.text(), "format": 1}).encode()))
def test_key_files(tmp_path_factory, data):
    (path := tmp_path_factory.getbasetemp() / "key.json").write_bytes(data)
    with suppress(UserError):
        assert read_key(path) == OWN


@given(st.data())
def test_no_changed_object_is_accepted(data):
    hub = MemoryStore()
    hub.create("members/0", Signer(OWNER.secret, LINE.run).signed("members/0", ADMITTED.encode()))
    owner, site = PrivateStore(hub, OWNER, OWNER.secret), PrivateStore(hub, LINE, OWN)
    owner.create("terms", b"{}")
    site.create("run", b"")
    site.create("round/1/from/0/1", b"delta")
    stored = hub.shared.objects[name := "round/1/from/0-1/1"]
    changed = hub.shared.objects[name] = data.draw(cut_up(stored))
    read = None
    with suppress(Damaged):
        read = owner.get("round/1/from/0/1")
    assert (read == b"delta") == (changed == stored) == is_from_a_site(ADMITTED, LINE.run, name, changed)


PARTS = st.sampled_from(["again/0", "round/1", "record", "site", "from", "to", "alive", "mean", "0-1", "0-2", "0-01", "1", "run"])


@given(st.lists(PARTS, min_size=1, max_size=5).map("/".join), st.sampled_from(["", "round/1/", "round/1/from/", "site/to/"]))
def test_a_name_belongs_to_a_site_only_below_its_number(rest, front):
    writer, reader = access_to(name := front + rest)
    assert not writer or (f"/0-{writer}/" in name and not name.startswith("record"))
    assert not (writer and reader) or writer == reader


WORKERS = st.none() | st.integers(0, 3)
KINDS = st.just("hello") | st.from_type(Notice.model_fields["kind"].annotation)
NOTICES = st.builds(Notice, kind=KINDS, nonce=st.just(""), worker=WORKERS, replaces=WORKERS, name=st.sampled_from("ab"))


@given(mutated(new_spec(1).model_copy(update={"place": "x"}).model_dump_json().encode()), st.data())
def test_whatever_sites_post_each_has_one_seat_and_none_steers(spec, data):
    authors = [Author(1, "a"), Author(2, "b")]
    ledger, posted = WorkerAuthors(authors[:1]), []
    for author, notice in data.draw(st.lists(st.tuples(st.sampled_from(authors), NOTICES.map(Notice.encode)))):
        notice = data.draw(st.just(notice) | mutated(notice))
        posted.append((author, notice, ledger.vetted(author, notice, ledger.count)))
        ledger.add(author, notice)
    notices = [ledger.vetted(author, notice, number) for number, (author, notice, _) in enumerate(posted)]
    assert notices == [verdict for *_, verdict in posted], "whoever reads a notice later must judge it alike"
    site_slots = sites.site_slots(vetted_spec(spec, "a", 1), notices)
    assert [site_slot.name for site_slot in site_slots] == [author.name for author in ledger.workers]
    assert all(each.worker is not None or each.kind in ("hello", "call", "here", "void") for each in notices)
    assert not any(each.kind in ("halt", "stop", "abandoned", "coordinates") for each in notices)


PROGRESS = Progress(anchor=(1.0, 2.0), loss=1.0, norm=1.0, validation=Validation(step=1, samples=5, loss=1.0))
HEAD = Contribution(worker=0, step=8, size=1000, progress=PROGRESS, order=AveragingRequest(recipe="0" * 32, scale=1.0))


@given(mutated(HEAD.model_dump_json().encode()))
def test_one_sites_head_neither_spoils_a_record_nor_ends_the_run(data):
    try:
        head = Contribution.decode(data)
    except Refused:
        return
    if (
        head.worker == 0
        and private_coordinator.is_well_formed(head)
        and private_coordinator.form_of(head) == private_coordinator.form_of(HEAD)
    ):
        spec, parts = new_spec(2), private_coordinator.corrected_by_majority([head, HEAD.model_copy(update={"worker": 1})], 2)
        record = rules.next_record(spec, rules.first_record(spec), Notices(), parts, None, head.order.state_bytes)
        assert Record.decode(record.encode()) == record
        assert (record.step, record.stop_at, private_metrics.public(record).loss) == (8, None, None)


@pytest.mark.parametrize("name", ["sign", "int8", "top_k"])
@given(data=st.data())
def test_a_recipe_must_describe_its_payload(name, data):
    compressor = Compressor.model_validate({"name": name})
    sound, size = codec_spec_for(compressor, [VectorRun(2, 300)], torch.float32), 2 * compressor.payload_bytes(300)
    assert can_average(sound, size)
    with suppress(Refused):
        if can_average(recipe := CodecSpec.decode(data.draw(mutated(sound.model_dump_json().encode()))), size):
            assert sum(count * entries for count, entries in recipe.vectors) < 1000
