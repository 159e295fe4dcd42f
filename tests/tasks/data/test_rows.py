"""Every format, compression and encoding gives the same rows; what cannot be read is refused with its place and cause."""

import bz2
import csv
import gzip
import io
import json
import lzma
import tarfile
from pathlib import Path

import pytest

from disttrain.core.versions import CONFIG
from disttrain.tasks.data import rows
from disttrain.tasks.data.examples import read_examples
from disttrain.tasks.data.finding import ROW_SUFFIXES, documents_at
from disttrain.tasks.data.notes import Notes, RowNotes
from disttrain.tasks.data.opening import opened
from disttrain.tasks.data.rows import read_rows
from disttrain.tasks.data.text import TextConfig

ROWS = [
    {"id": "a", "text": 'Café, "très" bien;\nsecond line'},
    {"id": "b", "text": "漢字 🦊 \u2028 no new line"},
    {"id": "c", "text": " spaces\tstay "},
]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def table(delimiter, values=ROWS, **options):
    text = io.StringIO()
    writer = csv.DictWriter(text, list(values[0]), delimiter=delimiter, lineterminator="\n", **options)
    writer.writeheader()
    writer.writerows(values)
    return text.getvalue()


LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
FORMATS = {
    "lines.jsonl": LINES,
    "lines.JSON": LINES.replace("}\n", "}\n\n"),
    "array.json": json.dumps(ROWS, indent=1),
    "short.json": json.dumps(ROWS),
    "ids.json": json.dumps({row["id"]: row for row in ROWS}, indent=4),
    "commas.csv": table(","),
    "semicolons.csv": table(";", quoting=csv.QUOTE_ALL),
    "excel.csv": "sep=|\n" + table("|") + "|\n",
    "tabs.tsv": table("\t"),
    "joined.csv": table(",", ROWS[:1]) + table(",", ROWS[1:]),
}


def read(name, content):
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return [row.values for row in read_rows(Path(name))]


@pytest.mark.parametrize("name", FORMATS)
def test_encodings_and_line_ends_do_not_matter(name):
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"):
        for end in ("\n", "\r\n", "\r"):
            assert read(name, FORMATS[name].replace("\n", end).encode(encoding)) == ROWS, (encoding, end)


def zstd(content):
    return pytest.importorskip("pyarrow").compress(content, "zstd", asbytes=True)


@pytest.mark.parametrize(
    ("suffix", "pack"), {".gz": gzip.compress, ".BZ2": bz2.compress, ".xz": lzma.compress, ".zst": zstd}.items()
)
def test_compression_does_not_matter_if_the_name_tells_it(suffix, pack):
    for name, text in FORMATS.items():
        assert read(name + suffix, pack(text.encode())) == read(name + suffix, pack(text.encode("utf-16"))) == ROWS
    for content in (pack(LINES.encode() * 50)[:-9], LINES.encode()):
        with pytest.raises(ValueError, match=r"is damaged, cut short, or not compressed as its name says .* `file a\.jsonl"):
            read(f"a.jsonl{suffix}", content)
    with pytest.raises(ValueError, match=r"a\.jsonl is not text; `file a\.jsonl` tells what it is. Add \.gz"):
        read("a.jsonl", pack(LINES.encode()))


def test_parquet_and_saved_data_sets_give_the_same_rows():
    data = pytest.importorskip("datasets").Dataset.from_list(ROWS)
    data.to_parquet("rows.parquet")
    data.save_to_disk("saved")
    content = Path("rows.parquet").read_bytes()
    assert read("rows.parquet", content) == read("rows.parquet.gzip", content) == ROWS  # pandas names inner compression so
    with pytest.raises(ValueError, match="unpack a compressed one by `gunzip`"):
        read("rows.parquet.gz", gzip.compress(content))
    assert [row.values for row in read_rows(Path("saved"))] == ROWS


@pytest.mark.parametrize("name", FORMATS)
def test_reading_goes_on_after_any_row(name):
    Path(name).write_text(FORMATS[name], encoding="utf-8-sig")
    whole = list(read_rows(Path(name)))
    for number, row in enumerate(whole, 1):
        assert list(read_rows(Path(name), row.next)) == whole[number:]


ASKED, ANSWERED = {"role": "user", "content": "High water?"}, {"from": "gpt", "value": "At noon."}
CONVERSATIONS = [[], [ASKED, ANSWERED], [ASKED, ANSWERED, ASKED, ANSWERED]]


@pytest.mark.parametrize(
    "text",
    [
        "\n".join(map(json.dumps, CONVERSATIONS)),
        "\n".join(map(json.dumps, [*CONVERSATIONS[:2], {"messages": CONVERSATIONS[2]}])),
        "\n".join(map(json.dumps, [{"messages": []}, *CONVERSATIONS[1:]])),
        json.dumps(CONVERSATIONS),
        json.dumps(dict(enumerate(CONVERSATIONS))),
        json.dumps(dict(zip(["apple", "pear", "prompt"], CONVERSATIONS, strict=True))),
    ],
    ids=["lines", "before an object", "after an object", "in an array", "by ids", "by words"],
)
def test_a_bare_list_of_turns_is_a_conversation(text):
    assert read("a.json", text) == [{"messages": each} for each in CONVERSATIONS]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": ASKED, "completion": ANSWERED},
        {"chosen": CONVERSATIONS[1], "rejected": CONVERSATIONS[2]},
        {"messages": CONVERSATIONS[1]},
        {"messages": CONVERSATIONS[1], "tools": []},
        {"messages": CONVERSATIONS[1], "chat_template_kwargs": {"enable_thinking": False}},
        {"about": {"year": 2011}, "text": "a"},
        {"about": {"year": 2011}, "text": ""},
        {"prompt": {"0": "a", "1": "b"}, "completion": {"0": "c", "1": "d"}},
    ],
)
def test_a_single_row_is_not_taken_for_rows_under_ids(row):
    assert read("a.json", json.dumps(row, indent=1)) == [row]


def test_rows_under_equal_ids_are_all_read():
    assert read("a.json", '{"a": {"text": "one"}, "a": {"text": "two"}}') == [{"text": "one"}, {"text": "two"}]


def test_rows_under_ids_in_json_lines_are_told_to_be_renamed():
    Path("a.jsonl").write_text(json.dumps(dict(enumerate(ROWS))))
    with pytest.raises(ValueError, match=r"it has 0\.id, 0\.text, .* rows under their ids, the file's name must end in \.json"):
        text_corpus("a.jsonl")


def test_a_dotted_name_reaches_into_an_object():
    values = [{"a": {"b": {"c": 1}}}, {"A": {"b.c": 2}}, {"a": {"b": {"c": 0}}, "a.b.c": 3}, {"a": None}, {"a": {"b": "c"}}]
    Path("a.jsonl").write_text("\n".join(map(json.dumps, values)))
    found = [(row.has("a.b.c"), row.get("a.b.c")) for row in read_rows(Path("a.jsonl"))]
    assert found == [(True, 1), (True, 2), (True, 3), (True, None), (False, None)]


def test_a_number_in_a_dotted_name_indexes_a_list():
    values = [{"a": [{"b": 1}, {"b": 2}]}, {"a": [{"b": 1}]}, {"a": {"1": {"b": 3}}}, {"a": "text"}]
    Path("a.jsonl").write_text("\n".join(map(json.dumps, values)))
    found = list(read_rows(Path("a.jsonl")))
    assert [(row.has("a.1.b"), row.get("a.1.b")) for row in found] == [(True, 2), (True, None), (True, 3), (False, None)]
    assert found[0].contents == "it has a.0.b"


def test_quotes_never_join_the_rows_of_a_tsv():
    speech = 'prompt\tcompletion\nHi\tHallo\n"We came.\tWir kamen.\nWe saw.\tWir sahen.\nWe left."\tWir gingen.\n'
    with pytest.raises(ValueError, match=r"a\.tsv, lines 3 to 5 look like rows of their own"):
        read("a.tsv", speech)
    cells = [{"prompt": "Code?", "completion": "def f():\n\treturn 1"}, {"prompt": "Two\nlines", "completion": "a\tb"}]
    assert read("a.tsv", table("\t", cells)) == cells


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_translations_are_examples_and_text(name):
    values = [{"id": 7, "translation": {"en": "Low tide at noon today", "de": "Ebbe"}}]
    if name == "a.jsonl":
        Path(name).write_text(json.dumps(values[0]))
    else:
        pytest.importorskip("pyarrow.parquet").write_table(pytest.importorskip("pyarrow").Table.from_pylist(values), name)
    notes = RowNotes()
    (example,) = read_examples(documents_at([name], [])[0], ["translation.en"], ("translation.de",), notes)
    assert (example.prompt, example.answers) == (b"Low tide at noon today", (b"Ebbe",))
    assert str(notes) == "; columns that are not read: id"
    assert written(text_corpus(name, field="translation.en")) == "Low tide at noon today\0"
    with pytest.raises(ValueError, match=r"no column 'translation\.fr' .* translation\.en, translation\.de"):
        text_corpus(name, field="translation.fr")


def test_a_column_is_found_in_any_letter_case_and_the_exact_one_first():
    Path("a.jsonl").write_text('{" Text ": 1}\n{"TEXT": 2, "text": 3}\n{"texts": 4}')
    assert [row.get("text") for row in read_rows(Path("a.jsonl"))] == [1, 3, None]


def tar():
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz") as archive:
        archive.addfile(tarfile.TarInfo("a.txt"))
    return content.getvalue()


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", '{"a": 1}\n\n{"a": "thr', r"a.jsonl, line 3 is not JSON: Unterminated string .* a row must be whole"),
        ("a.json", '[{"a": 1},\n{"a": 2},\n]', "line [23] is not JSON: .*remove the last comma"),
        ("a.json", '{\n"a": 1\n}\n{\n"a": 2\n}', r"line 4 is not JSON: .*`jq -c \. a\.json > NEW\.jsonl`"),
        ("a.jsonl", '[\n{"a": 1}\n]', r"line 1 is not JSON: .*name a file with one array or object of rows \.json"),
        ("a.jsonl", '[{"a": 1}]', r"line 1 is an array, .*`jq -c '\.\[\]' a\.jsonl > NEW\.jsonl`"),
        ("a.txt", '{"a": 1}', r"the name of a\.txt does not tell its format: .*`mv a\.txt NEW\.jsonl`"),
        ("a.jsonl", '```json\n{"a": 1}', "line 1 is not JSON: .*remove Markdown's fences"),
        ("a.jsonl", "{'a': 1}", "line 1 is not JSON: .*double quotes, as json.dumps"),
        ("a.jsonl", '{"a": 1},\n{"a": 2}', "line 1 is not JSON: .*remove the last comma"),
        ("a.json", "id,text\n1,2", "name the file .csv"),
        ("a.jsonl", '{"a": ' + "[" * 100_000, "line 1 is not JSON: (maximum recursion|Stack overflow)"),
        ("a.json", "[" * 100_000, "line 1 is not JSON: (maximum recursion|Stack overflow)"),
        ("a.json", '[\n{"a": 1},\n{"a": 2}\n', "line 4 is not JSON: .*it may be cut short"),
        ("a.json", '[\n{"a": 1},\n{"a":\n tru}]', "line 4 is not JSON: Expecting value"),
        ("a.json", '[\n{"a": 1}\n{"a": 2}]', "line 3 is not JSON: Expecting ','"),
        ("a.jsonl", b'{"a": 1}\n{"a": "caf\xe9"}', "line 2 is not UTF-8 text .*0xe9.*`iconv -f WINDOWS-1252 -t UTF-8 a.jsonl"),
        ("a.json", b'[{"a": 1},\n{"a": "caf\xe9"}]', "line 2 is not UTF-8 text"),
        ("a.csv", b"a,b\n1,2\n3,caf\xe9", "line 3 is not UTF-8 text"),
        ("a.csv", 'a,b\n"two\nlines",1\nOui, très bien,2', r"line 4 has 3 values, and the header in line 1 names 2 \(a, b\)"),
        ("a.csv", "a,b\n1", "line 2 has 1 values"),
        ("a.csv", "a,a\n1,2", "line 1 must name each column once, and has 'a' twice"),
        ("a.tsv", 'a\tb\n"Hello" he said\t2', "line 2 is not CSV .*into quotes"),
        ("a.csv", 'a,b\n1,"open\n2,3', r"line 2 is not CSV \(unexpected end of data"),
        ("a.jsonl", "version https://git-lfs.github.com/spec/v1\n", "a pointer of Git LFS"),
    ],
    ids=lambda value: value if isinstance(value, str) and value.startswith("a.") and len(value) < 10 else "",
)  # fmt: skip
def test_what_cannot_be_read_is_refused_with_its_place_and_cause(name, content, message):
    with pytest.raises(ValueError, match=message):
        read(name, content)


@pytest.mark.parametrize(("name", "text"), [("a.jsonl", '{"a": "%s"}'), ("a.csv", "a\n%s")])
def test_a_row_past_the_limit_is_refused(monkeypatch, name, text):
    monkeypatch.setattr(rows, "LONGEST_ROW", 100)
    assert read(name, text % ("x" * 50)) == [{"a": "x" * 50}]
    with pytest.raises(ValueError, match="100 characters"):
        read(name, text % ("x" * 1000))


@pytest.mark.parametrize(("name", "pack"), [("a.json", bytes), ("a.json.gz", gzip.compress)])
def test_only_json_lines_may_be_larger_than_what_is_read_whole(monkeypatch, name, pack):
    monkeypatch.setattr(rows, "LARGEST_JSON", 1000)
    assert read(name, pack(LINES.encode() * 50)) == ROWS * 50
    with pytest.raises(ValueError, match=r"more than 1,000 bytes, too many to read whole: convert it by `jq -cn --stream"):
        read(name, pack(json.dumps(ROWS * 50).encode()))


# As text to train on


def text_corpus(*paths, **settings):
    return TextConfig(paths=list(paths), sequence_length=2, validation_ratio=0.2, **settings).build(seed=0)


def written(corpus):
    return (corpus.train.tokens.tobytes() + corpus.validation.tokens.tobytes()).decode()


@pytest.mark.parametrize("name", ["lines.jsonl", "lines.JSON", "array.json", "commas.csv"])
def test_the_text_of_rows_is_their_column_and_not_their_source(name):
    Path(name).write_text(FORMATS[name])
    assert written(text_corpus(name)) == "".join(row["text"] + "\0" for row in ROWS)
    assert written(text_corpus(name, field="")) == FORMATS[name] + "\0"
    with pytest.raises(ValueError, match=r"has no column 'body' \(data.field\); it has id, text"):
        text_corpus(name, field="body")


def test_plain_text_is_unpacked_and_decoded_and_what_is_kept_is_said():
    text = "Café one is très bien.\nThe second line follows.\n"
    wide = text.replace("\n", "\r\n").encode("utf-16")
    for name, content in [("a.txt", text.encode("utf-8-sig")), ("a.txt", wide), ("a.txt.gz", gzip.compress(text.encode()))]:
        Path(name).write_bytes(content)
        corpus = text_corpus(name)
        assert (written(corpus), ";" in corpus.description) == (text + "\0", False)
    Path("a.txt").write_bytes(text.replace("\n", "\r\n").encode("latin-1"))
    assert "CRLF line ends, which are kept (a.txt); 1 file is not UTF-8" in text_corpus("a.txt").description


@pytest.mark.parametrize(("name", "content"), [("a.txt", gzip.compress(b"some text")), ("a.tar.gz", tar())], ids=["gzip", "tar"])
def test_other_files_do_not_pass_for_text(name, content):
    Path(name).write_bytes(content)
    with pytest.raises(ValueError, match=f"{name} is not text; .* unpack an archive"):
        text_corpus(name)


def make(*names):
    for name in names:
        Path(name).parent.mkdir(exist_ok=True, parents=True)
        content = LINES.encode() if ".jsonl" in name else f"the text of {Path(name).name.removesuffix('.gz')}".encode()
        Path(name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)


def test_compression_and_place_change_neither_split_nor_fingerprint():
    make(*(f"plain/{number}.txt" for number in range(20)), *(f"packed/{number}.txt.gz" for number in range(20)))
    assert text_corpus("plain").fingerprint == text_corpus("packed").fingerprint


def found(*paths, suffixes=(".txt", ".md")):
    notes = Notes()
    return [str(each.path) for each in documents_at(paths, suffixes, ROW_SUFFIXES, notes)], str(notes)


def test_a_folder_names_what_it_skips():
    make("mixed/a.txt", "mixed/a.txt.gz", "mixed/b.txt.gz", "mixed/c.jsonl", "mixed/.hidden")
    skipped = "; 2 files are skipped in folders, and read only if named: mixed/a.txt.gz, mixed/c.jsonl"
    assert found("mixed") == (["mixed/a.txt", "mixed/b.txt.gz"], skipped)
    assert skipped in text_corpus("mixed").description
    assert "c.jsonl" not in found("mixed", "mixed/*.jsonl")[1]


def test_a_data_sets_folder_gives_its_rows_and_says_that_its_test_split_is_among_them():
    make("set/README.md", "set/data/train.jsonl", "set/data/test.jsonl")
    paths, notes = found("set")
    assert paths == ["set/data/test.jsonl", "set/data/train.jsonl"]
    assert "1 file is named like held-out data, but read like all others (set/data/test.jsonl)" in notes
    assert found("set/data/train*") == (["set/data/train.jsonl"], "")


def test_a_config_trains_on_a_folders_test_split_only_if_it_says_so():
    make("set/train.jsonl", "set/test.jsonl", "tests/test_1.jsonl", "tests/test_2.jsonl")
    with pytest.raises(ValueError, match=r"set/test.jsonl is named like held-out data.*data.mixes_splits=true"):
        TextConfig(paths=["set"]).documents()
    for settings in ({"paths": ["set"], "mixes_splits": True}, {"paths": ["set/*.jsonl"]}, {"paths": ["tests"]}):
        assert len(TextConfig(**settings).documents()) == 2
    stored = CONFIG.upgraded({"format": 13, "data": {"name": "text", "paths": ["set"]}}, "config")
    assert len(TextConfig(**stored["data"]).documents()) == 2


def test_a_name_on_the_hub_is_loaded_by_datasets(monkeypatch):
    """``load_dataset`` is the real one, pointed at a folder that is laid out like a repository on the hub."""
    datasets = pytest.importorskip("datasets")
    make("repository/train.jsonl")
    Path("repository/test.jsonl").write_text(json.dumps(ROWS[0]))
    load = datasets.load_dataset
    asked = []

    def load_here(name, subset, **options):
        asked.append((name, subset))
        return load("repository", subset, cache_dir=str(Path("cache").absolute()), **options)

    monkeypatch.setattr(datasets, "load_dataset", load_here)
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    for path, expected in {"owner/set": ROWS, "owner/set:default:test": ROWS[:1]}.items():
        assert [row.values for each in documents_at([path], []) for row in read_rows(each.path)] == expected
    with pytest.raises(ValueError, match=r"owner/set:trian is no file or folder in .*Unknown split.*owner/name:split"):
        documents_at(["owner/set:trian"], [])
    for mistyped in ("owner/rows.jsonl", "repository/trian"):
        with pytest.raises(ValueError, match="no such file or folder"):
            documents_at([mistyped], [])
    assert asked == [("owner/set", None), ("owner/set", "default"), ("owner/set", None)]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ["“Hello there,” she said.", "№;текст\n1;Она сказала, что придёт завтра\n"])
def test_utf_16_whose_start_does_not_show_it_is_refused_with_the_command_that_converts_it(text, encoding):
    Path("a.txt").write_bytes(text.encode(encoding))
    with pytest.raises(ValueError, match="iconv -f UTF-16LE"), opened(Path("a.txt")):
        pass


def test_a_pdf_is_no_text_and_a_stray_zero_does_no_harm():
    Path("a.txt").write_bytes(b"%PDF-1.7\n1 0 obj\n")
    with pytest.raises(ValueError, match="is not text"), opened(Path("a.txt")):
        pass
    Path("a.txt").write_bytes(text := b"word " * 100 + b"\0 and more")
    with opened(Path("a.txt")) as content:
        assert content.stream.read() == text


def test_an_empty_text_among_rows_under_ids_is_an_empty_row():
    Path("a.json").write_text(json.dumps({"a": ROWS[0], "b": "", "c": ROWS[1]}))
    assert [row.values for row in read_rows(Path("a.json"))] == [ROWS[0], {}, ROWS[1]]


def test_a_table_that_pandas_has_saved_by_columns_is_named():
    Path("a.json").write_text(json.dumps({"question": {"0": "Why?", "1": "How?"}, "answer": {"0": "So.", "1": "Thus."}}))
    row = next(read_rows(Path("a.json")))
    assert not row.has("question")
    assert 'orient="records"' in row.contents
