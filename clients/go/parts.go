package tollkeeper

import (
	"net/http"
	"regexp"
	"strings"
)

// unreadable stands for a part that is too long. The server refuses the request only if a limit needs it.
const unreadable = "(unreadable value)"

// addParts adds the parts of r from which the policy takes attributes, unless they are there.
func addParts(attributes Attributes, r *http.Request, h *handle) {
	for _, name := range h.slots {
		var part string
		switch name {
		case "@query":
			part = r.URL.RawQuery
		case "@cookie":
			part = strings.Join(r.Header["Cookie"], "; ")
		case "@host":
			part = r.Host
		case "@authorization":
			part = strings.Join(r.Header["Authorization"], ",")
		}
		if len(part) > partBytesMax {
			part = unreadable
		}
		if part != "" && attributes[name] == "" {
			attributes[name] = part
		}
	}
}

var (
	dotSegment    = regexp.MustCompile(`(?i)^(\.|%2e){1,2}$`)
	lostSemicolon = regexp.MustCompile(`(?i)(/(?:\.|%2e){0,2});`)
)

// dotsAsText replaces the segments . and .., which the server takes for steps and a router may take
// for parameters. The server reads the result as that router reads path.
func dotsAsText(path string) string {
	if !strings.Contains(path, "/.") && !strings.Contains(path, "/%2") {
		return path
	}
	segments := strings.Split(path, "/")
	for i, segment := range segments {
		segments[i] = dotSegment.ReplaceAllLiteralString(segment, "...")
	}
	return strings.Join(segments, "/")
}

// sendablePath escapes each ; that would make the server remove a segment.
func sendablePath(path string) string {
	if !strings.Contains(path, ";") {
		return path
	}
	return lostSemicolon.ReplaceAllString(path, "${1}%3B")
}
