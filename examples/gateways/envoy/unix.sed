# Changes envoy.yaml to call a single node over a Unix socket. See ../README.md.

s|socket_address: { address: 127\.0\.0\.1, port_value: 8081 }|pipe: { path: /run/tollkeeper/rls.sock }|
/port_value: 8081/d

# One cluster remains, without health checks and TLS.
/# Envoy prefers the leader/,/clusters: \[leader/d
s|name: ready_nodes|name: tollkeeper|
/# One healthy node is enough/,/overprovisioning_factor/d
/# This check fails on a node that is dead/,/transport_socket: \*tls/d
/- name: leader/,/transport_socket: \*tls/d
/# Until the health check detects/d
/host_selection_retry/,/update_frequency/d
s|num_retries: 5|num_retries: 2|
1s|a cluster of \(.*\) nodes\(.*\), with the certificates.*|\1\2.|
/^# `\.\/run`/d
