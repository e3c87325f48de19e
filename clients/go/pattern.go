//go:build go1.23

package tollkeeper

import "net/http"

func pattern(r *http.Request) string { return r.Pattern }
