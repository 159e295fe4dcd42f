"""Private runs: each site has keys of its own, and can read only its own updates and the means.

`store.py` signs and seals (encrypts and authenticates) each object according to its name, with the keys of `keys.py`. Begin
there, after `docs/contributors/keys.md`. `owner.py` invites, admits and revokes sites, and `invitations.py` is a site's side of
that. `roster.py` reads the signed list of members, and `vetting.py` checks what sites write. `owners_copy.py` and `continuing.py`
let a run outlive its hub.
"""
