# shellcheck shell=bash
cat >policy.toml <<'END'
schema = 1
[api.studio]
subject.account = ["api_key"]
tiers = ["basic", "pro"]
limit.plan = { per = ["account"], fixed = "100/hour, 1000/day" }
END
tollkeeper serve --policy policy.toml >server.log 2>&1 &
curl -sf --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:7442/readyz
