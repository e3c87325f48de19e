# Changes nginx.conf to call a single node over a Unix socket. See ../README.md.

# The workers open the socket, so their user must be in its group.
/^worker_processes/i\
user www-data;

# There is no other node to prefer.
/# nginx has no health checks/,/# has marked all three as down/d
/# Each call goes to the ready nodes/d
/ready-nodes\$toll_route/d
/# If no node was ready for the check/,/^$/d
/toll_skipped_attempts/d
/ x  *@tollkeeper;/d
s|server 127\.0\.0\.1:7443;|server unix:/run/tollkeeper/http.sock;|
/server 127\.0\.0\..:7443/d

# A socket has no TLS.
s|https://|http://|
/proxy_ssl_/d
s| and the certificates in gateway/||
