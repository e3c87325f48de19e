# Changes nginx.conf to call a single node over a Unix socket. See ../README.md.

# The workers open the socket, so their user must be in its group.
/^worker_processes/i\
user www-data;

s|host = "127\.0\.0\.1", port = 7440|host = "unix:/run/tollkeeper/binary.sock"|
/port = 7440/d

# A socket has no TLS.
/# Workers read this file/,/lua_ssl_protocols/d
/-- Workers use a renewed/,/tls = /d
s|, \(tollkeeper\.lua .*\) and$| and \1|
/the certificates in gateway/d
