package tollkeeper

// This file parses and validates server addresses.

import (
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"
)

// socketPathBytesMax is the maximum length of a Unix socket path on Linux.
const socketPathBytesMax = 107

var unixAddress = regexp.MustCompile(`^unix:(?://)?(/[^/,\x00][^,\x00]*)$`)

// endpoint splits server into dialer arguments. "unix:7440" is a TCP host and port, not a socket.
func endpoint(server string) (network, address string) {
	if match := unixAddress.FindStringSubmatch(server); match != nil {
		return "unix", match[1]
	}
	return "tcp", server
}

func checkAddress(server string) error {
	if network, path := endpoint(server); network == "unix" {
		if len(path) > socketPathBytesMax {
			return fmt.Errorf("the path of a socket may have %d bytes, but %q has %d", socketPathBytesMax, path, len(path))
		}
		return nil
	}
	host, port, _ := net.SplitHostPort(server)
	if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 || strings.ContainsAny(host, " /,") {
		return fmt.Errorf("a server must be HOST:PORT or unix:/PATH, but is %q", server)
	}
	return nil
}
