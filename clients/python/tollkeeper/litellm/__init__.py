"""Internals of the LiteLLM adapter. This package is not a public API: use `clients/litellm/tollkeeper_litellm.py`.

`gate` intercepts each request, and `catalog` and `fields` determine whether the request can be metered. If not,
`probes` checks whether any limit depends on the request's usage. `estimates` computes an upper bound on the cost,
which `reasoning` can raise, and `call` accumulates the actual `usage` and settles the reservation.
"""
