//go:build !go1.23

package tollkeeper

import "net/http"

func pattern(*http.Request) string { return "" }
