# Values for the chart, with envoy.yaml in front of it. Envoy uses the secret tollkeeper-client-gateway.
frontends: {rls: 8081}
tls:
  clients: [gateway]
