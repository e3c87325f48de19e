// The application that the scenarios in clients/tests speak to.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	tollkeeper "tollkeeper.example/tollkeeper.git/clients/go"
)

func main() {
	client, err := tollkeeper.New(tollkeeper.Config{
		Servers:         strings.Split(os.Getenv("APP_SERVERS"), ","),
		API:             os.Getenv("APP_API"),
		Timeout:         millis(os.Getenv("APP_TIMEOUT_MS")),
		Token:           os.Getenv("APP_TOKEN"),
		TokenFile:       os.Getenv("APP_TOKEN_FILE"),
		IgnoreLeader:    os.Getenv("APP_PREFER_LEADER") == "0",
		OnDenied:        captcha,
		Certs:           os.Getenv("APP_CERTS"),
		WhenUnavailable: tollkeeper.Fallback(os.Getenv("APP_WHEN_UNAVAILABLE")),
		Attributes:      attributes,
		Costs:           fromHeader[tollkeeper.Costs]("X-Costs"),
	})
	if err != nil {
		log.Fatal(err)
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("listening", listener.Addr().(*net.TCPAddr).Port)
	limited := client.Middleware(router())
	if os.Getenv("APP_MOUNTS") == "2" {
		limited = client.Middleware(limited)
	}
	log.Fatal(http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			if recover() != nil {
				http.Error(w, "failed", http.StatusInternalServerError)
			}
		}()
		if r.URL.Path == "/-/call" {
			serveCall(client, w, r)
		} else {
			limited.ServeHTTP(w, r)
		}
	})))
}

func millis(text string) time.Duration {
	number, _ := strconv.Atoi(text)
	return time.Duration(number) * time.Millisecond
}

func fromHeader[T any](name string) func(*http.Request) (T, error) {
	return func(r *http.Request) (value T, err error) {
		if text := r.Header.Get(name); text != "" {
			err = json.Unmarshal([]byte(text), &value)
		}
		return value, err
	}
}

func attributes(r *http.Request) (value tollkeeper.Attributes, err error) {
	if os.Getenv("APP_BODY") == "" {
		return fromHeader[tollkeeper.Attributes]("X-Attributes")(r)
	}
	err = json.NewDecoder(r.Body).Decode(&value)
	return value, err
}

func captcha(w http.ResponseWriter, r *http.Request, d tollkeeper.Decision) {
	if r.Header.Get("X-Captcha") != "" {
		w.WriteHeader(http.StatusTeapot)
		fmt.Fprint(w, "captcha ", d.Binding)
	}
}

// router leaves to ServeMux only what it would not redirect or refuse.
func router() http.HandlerFunc {
	const route = "POST /show/{name}/all"
	mux := http.NewServeMux()
	mux.HandleFunc(route, show)
	return func(w http.ResponseWriter, r *http.Request) {
		if _, pattern := mux.Handler(r); pattern == route {
			mux.ServeHTTP(w, r)
		} else {
			answer(w, r)
		}
	}
}

func show(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	seen := map[string]any{"decision": nil, "session": nil, "key": nil, "body": string(body)}
	if d, ok := tollkeeper.DecisionFrom(r.Context()); ok {
		seen["decision"] = []any{d.Account, d.Tier, d.Limits[d.Binding].Remaining}
	}
	if cookie, err := r.Cookie("sid"); err == nil {
		seen["session"] = cookie.Value
	}
	if words := strings.Fields(r.Header.Get("Authorization")); len(words) > 1 && strings.EqualFold(words[0], "bearer") {
		seen["key"] = words[1]
	}
	_ = json.NewEncoder(w).Encode(seen)
}

func answer(w http.ResponseWriter, r *http.Request) {
	time.Sleep(millis(r.Header.Get("X-Hold-Ms")))
	if r.Header.Get("X-Fail") != "" {
		panic("the application fails")
	}
	w.Header().Set("X-App", "1")
	if status, err := strconv.Atoi(r.Header.Get("X-Status")); err == nil {
		w.WriteHeader(status)
	}
	for end := time.Now().Add(millis(r.Header.Get("X-Stream-Ms"))); time.Now().Before(end); {
		w.(http.Flusher).Flush()
		time.Sleep(50 * time.Millisecond)
		fmt.Fprint(w, ".")
	}
	fmt.Fprint(w, "ok")
}

type order struct {
	CanWait                bool `json:"can_wait"`
	Op, Limit              string
	Attributes             tollkeeper.Attributes
	Costs, Prolong, Settle tollkeeper.Costs
	AtLeast                tollkeeper.Costs `json:"at_least"`
}

func serveCall(client *tollkeeper.Client, w http.ResponseWriter, r *http.Request) {
	var o order
	if err := json.NewDecoder(r.Body).Decode(&o); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	perform := check
	if o.Op == "reserve" {
		perform = reserve
	} else if o.Op == "reset" {
		perform = reset
	} else if o.Op == "usage" {
		perform = usage
	}
	result, err := perform(r.Context(), client, o)
	if errors.Is(err, tollkeeper.ErrUnavailable) {
		result = map[string]any{"error": "unavailable"}
	} else if err != nil {
		result = map[string]any{"error": "refused"}
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(result)
}

func check(ctx context.Context, client *tollkeeper.Client, o order) (map[string]any, error) {
	ask := client.Check
	if o.Op == "peek" {
		ask = client.Peek
	}
	var options []tollkeeper.Option
	if o.CanWait {
		options = append(options, tollkeeper.CanWait)
	}
	d, err := ask(ctx, o.Attributes, o.Costs, options...)
	remaining := map[string]int64{}
	for name, limit := range d.Limits {
		remaining[name] = limit.Remaining
	}
	result := map[string]any{"allowed": d.Allowed, "binding": nil, "retry_after_ms": d.RetryAfter.Milliseconds(), "remaining": remaining}
	result["delay_ms"] = d.Delay.Milliseconds()
	if d.Binding != "" {
		result["binding"] = d.Binding
	}
	return result, err
}

func reset(ctx context.Context, client *tollkeeper.Client, o order) (map[string]any, error) {
	return map[string]any{}, client.Reset(ctx, o.Attributes, o.Limit)
}

func usage(ctx context.Context, client *tollkeeper.Client, o order) (map[string]any, error) {
	own, err := client.Usage(ctx, o.Attributes)
	return map[string]any{"limits": own.Limits}, err
}

func reserve(ctx context.Context, client *tollkeeper.Client, o order) (map[string]any, error) {
	d, err := client.Reserve(ctx, o.Attributes, tollkeeper.Estimate{Costs: o.Costs, AtLeast: o.AtLeast})
	granted := tollkeeper.Costs{}
	result := map[string]any{"allowed": d.Allowed, "granted": granted}
	if d.Reservation == nil {
		return result, err
	}
	maps.Copy(granted, d.Reservation.Granted)
	if o.Prolong != nil {
		receipt, err := d.Reservation.Prolong(ctx, tollkeeper.Estimate{Costs: o.Prolong})
		if err != nil {
			return nil, err
		}
		maps.Copy(granted, receipt.Granted)
	}
	if o.Settle != nil {
		_, err = d.Reservation.Settle(ctx, o.Settle)
	} else {
		_, err = d.Reservation.Cancel(ctx)
	}
	return result, err
}
