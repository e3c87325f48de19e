# shellcheck shell=bash
awk '/^```/ { inside = /toml/ && ++n == 2; next } inside' "$TOP/docs/billing/overage.md" >served.toml
tollkeeper serve --policy served.toml >server.log 2>&1 &
curl -sf --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:7442/readyz
