package tollkeeper

import (
	"net/http"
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
		if len(part) > valueBytesMax {
			part = unreadable
		}
		if part != "" && attributes[name] == "" {
			attributes[name] = part
		}
	}
}
