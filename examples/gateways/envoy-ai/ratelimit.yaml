# The rules for `envoy.yaml`, in the shape that Envoy Gateway gives to envoyproxy/ratelimit. With a
# model server on port 9000:
#
#   tollkeeper policy import envoy --debt ratelimit.yaml > policy.toml
#   ../../cluster/for-gateways . policy.toml
#   envoy -c envoy.yaml
name: default/ai/http
domain: default/ai/http
descriptors:
- key: httproute/default/models/rule/0/match/0/*
  value: httproute/default/models/rule/0/match/0/*
  rate_limit: null
  descriptors:
  - key: rule-0-match-0
    value: ""
    rate_limit: { requests_per_unit: 1000, unit: MINUTE, unlimited: false, name: "", replaces: [] }
    descriptors: []
