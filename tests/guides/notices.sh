# shellcheck shell=bash
cat >policy.toml <<'END'
schema = 1
[api.shop]
limit.plan = { per = ["account"], calendar = "1000/month", notify = [80, 100] }
END
