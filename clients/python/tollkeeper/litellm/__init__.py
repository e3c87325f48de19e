"""The parts of the adapter for LiteLLM. They are no public API: use `clients/litellm/tollkeeper_litellm.py`.

`gate` sees each request, and `catalog` and `fields` say whether it can be metered. If it cannot, `probes` checks
whether a limit needs its usage. `estimates` bounds its cost, and `call` adds up its `usage` and settles.
"""
