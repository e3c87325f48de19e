# shellcheck shell=bash
# One address sends 15 requests in a minute, and another sends 5.
for second in {10..29}; do
    echo "192.0.2.$((second < 25 ? 1 : 2)) - - [29/Jan/2025:12:00:$second +0000] \"GET / HTTP/1.1\" 200 5 \"-\" \"curl\""
done >access.log
