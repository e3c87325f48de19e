# shellcheck shell=bash
# The Redis that the reader moves from.
redis-server --bind 127.0.0.1 --port 7478 --save '' >redis.log 2>&1 &
redis=$!
while kill -0 "$redis" && ! redis-cli -p 7478 PING >/dev/null 2>&1; do sleep 0.1; done
redis-cli -p 7478 SET ratelimit:ann 42 EX 3600
