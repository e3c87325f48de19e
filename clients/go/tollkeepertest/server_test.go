package tollkeepertest_test

import (
	"bytes"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	tollkeeper "tollkeeper.example/tollkeeper.git/clients/go"
	"tollkeeper.example/tollkeeper.git/clients/go/tollkeepertest"
)

// application returns a function that sends three requests to an application with these settings.
func application(t *testing.T, config tollkeeper.Config) func() [3]int {
	config.API, config.Servers = "shop", []string{"127.0.0.1:1"}
	client, err := tollkeeper.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	handler := client.Middleware(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	return func() (statuses [3]int) {
		for index := range statuses {
			recorder := httptest.NewRecorder()
			handler.ServeHTTP(recorder, httptest.NewRequest("GET", "/", nil))
			statuses[index] = recorder.Code
		}
		return statuses
	}
}

func TestAnApplicationWithItsUsualSettingsAsksTheServerOfTheTest(t *testing.T) {
	if os.Getenv("TOLLKEEPER") == "" {
		t.Skip("TOLLKEEPER is not set")
	}
	t.Setenv("TOLLKEEPER_PROGRAM", os.Getenv("TOLLKEEPER"))
	policy := filepath.Join(t.TempDir(), "policy.toml")
	if err := os.WriteFile(policy, []byte("schema = 1\napi.shop.limit.visits = { fixed = '2/min' }"), 0o600); err != nil {
		t.Fatal(err)
	}
	server := tollkeepertest.Start(t, policy)
	statuses := application(t, tollkeeper.Config{Certs: "/nowhere", TokenFile: "/nowhere", Timeout: time.Minute})
	for step, change := range []func(){func() {}, server.Reset, func() { server.Advance(400 * 24 * time.Hour) }} {
		if change(); statuses() != [3]int{200, 200, 429} {
			t.Errorf("step %d did not let two of three requests pass", step)
		}
	}
}

func TestTheMiddlewareSaysThatItIsOff(t *testing.T) {
	t.Setenv("TOLLKEEPER_OFF", "1")
	var log bytes.Buffer
	logger := slog.New(slog.NewTextHandler(&log, nil))
	statuses := application(t, tollkeeper.Config{WhenUnavailable: tollkeeper.Deny, Logger: logger})()
	if statuses != [3]int{200, 200, 200} || !strings.Contains(log.String(), "TOLLKEEPER_OFF") {
		t.Error(statuses, &log)
	}
	t.Setenv("TOLLKEEPER_OFF", "no")
	if _, err := tollkeeper.New(tollkeeper.Config{API: "shop"}); err == nil {
		t.Error("a wrong value is taken")
	}
}
