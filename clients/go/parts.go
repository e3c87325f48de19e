package tollkeeper

import (
	"net/http"
	"regexp"
	"strings"
)

// unreadable is the placeholder for a request part that is too long. The server rejects the request
// only if a limit needs that part.
const unreadable = "(unreadable value)"

// addParts adds the request parts (query, cookie, host, authorization) from which the policy
// extracts attributes. Existing values are not overwritten.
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

// dotsAsText replaces "." and ".." segments with literal text. The server resolves dot segments,
// but a router may match them as path parameters. The server routes the result as such a router
// would route the original path.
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

// sendablePath escapes each semicolon that would make the server drop a path segment.
func sendablePath(path string) string {
	if !strings.Contains(path, ";") {
		return path
	}
	return lostSemicolon.ReplaceAllString(path, "${1}%3B")
}
