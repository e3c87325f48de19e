# shellcheck shell=bash
awk '/^```/ { inside = /toml/ && ++n == 1; next } inside' "$TOP/docs/guides/history.md" >served.toml
tollkeeper serve --policy served.toml --data data --http 127.0.0.1:7443 --http-trusted 127.0.0.1 \
    --http-headers account=X-Account >server.log 2>&1 &
curl -sf --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:7442/readyz
