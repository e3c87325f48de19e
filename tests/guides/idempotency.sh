# shellcheck shell=bash
cat >policy.toml <<'END'
schema = 1
[api.shop]
limit.plan = { per = ["account"], calendar = "1000/month" }
END
tollkeeper serve --policy policy.toml >server.log 2>&1 &
curl -sf --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:7442/readyz
