"""Differential privacy by Opacus, for ``attach(..., privacy=...)`` and ``federate(..., privacy=...)``.

Begin with `guard.py`. `budget.py` keeps a site's budget in a file, `batches.py` follows the parts of a divided batch, and
`losses.py` refuses losses under which ε would not hold.
"""
