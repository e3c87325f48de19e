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
	dotSegment    = regexp.MustCompile(`(?i)/(\.|%2e){1,2}(/|$)`)
	lostSemicolon = regexp.MustCompile(`(?i)(/(?:\.|%2e){0,2});`)
)

// hasDotSegment finds a segment that the server takes for a step, and a router may take for a parameter.
func hasDotSegment(path string) bool {
	return strings.ContainsAny(path, ".%") && dotSegment.MatchString(path)
}

// sendablePath escapes each ; that would make the server remove a segment.
func sendablePath(path string) string {
	if !strings.Contains(path, ";") {
		return path
	}
	return lostSemicolon.ReplaceAllString(path, "${1}%3B")
}
