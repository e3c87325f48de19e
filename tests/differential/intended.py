"""The intended differences between the last release and this build. Empty the list when a release is made.

Each entry has the reason, and a passage that this version's section of the changelog must contain. There are two kinds:

- `steps` selects steps that are handled differently, which may also change later counters, metrics and totals. If a case
  differs, it runs again without those steps, and must then be equal. Select as few steps as you can. If the steps
  can change only some fields, `effects` is a regular expression for those fields.
- `fields` is a regular expression for fields that differ without any other effect, as a report names them.
"""
from collections import namedtuple

Intended = namedtuple("Intended", "name reason upgrade_note steps effects fields", defaults=[None, ".*", None])

INTENDED = []
