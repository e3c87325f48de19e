// The limiters for Go. limiters.py and discovery.py say what a caller reads and prints.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"maps"
	"net"
	"os"
	"slices"
	"time"

	"github.com/go-redis/redis_rate/v10"
	"github.com/redis/go-redis/v9"
	"github.com/ulule/limiter/v3"
	ululeredis "github.com/ulule/limiter/v3/drivers/store/redis"
)

type acquireFunc func(key string, limit int, window time.Duration) (allowed bool, remaining int, err error)

var setups = map[string]func(redis.UniversalClient) (acquireFunc, error){
	"redis_rate":    redisRate,
	"ulule/limiter": ulule,
}

func redisRate(client redis.UniversalClient) (acquireFunc, error) {
	buckets := redis_rate.NewLimiter(client)
	return func(key string, limit int, window time.Duration) (bool, int, error) {
		result, err := buckets.Allow(context.Background(), key, redis_rate.Limit{Rate: limit, Burst: limit, Period: window})
		if err != nil {
			return false, 0, err
		}
		return result.Allowed > 0, result.Remaining, nil
	}, nil
}

func ulule(client redis.UniversalClient) (acquireFunc, error) {
	store, err := ululeredis.NewStore(client)
	if err != nil {
		return nil, err
	}
	return func(key string, limit int, window time.Duration) (bool, int, error) {
		result, err := limiter.New(store, limiter.Rate{Limit: int64(limit), Period: window}).Get(context.Background(), key)
		return !result.Reached, int(result.Remaining), err
	}, nil
}

func connect(encoded json.RawMessage) redis.UniversalClient {
	var target struct {
		Mode  string
		Ports []int
	}
	var port int
	if json.Unmarshal(encoded, &port) == nil {
		target.Ports = []int{port}
	} else {
		must(json.Unmarshal(encoded, &target))
	}
	var addresses []string
	for _, port := range target.Ports {
		addresses = append(addresses, fmt.Sprint("127.0.0.1:", port))
	}

	switch target.Mode {
	case "sentinel":
		return redis.NewFailoverClient(&redis.FailoverOptions{MasterName: "mymaster", SentinelAddrs: addresses})
	case "cluster":
		return redis.NewClusterClient(&redis.ClusterOptions{Addrs: addresses})
	default:
		return redis.NewClient(&redis.Options{Addr: addresses[0]})
	}
}

func serve(input io.Reader, output io.Writer) {
	out := json.NewEncoder(output)
	must(out.Encode(slices.Sorted(maps.Keys(setups))))
	limiters := map[string]acquireFunc{}
	for lines := bufio.NewScanner(input); lines.Scan(); {
		var name, key string
		var target json.RawMessage
		var limit, seconds, requests int
		must(json.Unmarshal(lines.Bytes(), &[]any{&name, &target, &key, &limit, &seconds, &requests}))
		id := name + string(target)
		if limiters[id] == nil {
			acquire, err := setups[name](connect(target))
			must(err)
			limiters[id] = acquire
		}

		answers := make([]any, requests)
		for index := range answers {
			switch allowed, remaining, err := limiters[id](key, limit, time.Duration(seconds)*time.Second); {
			case err != nil:
				answers[index] = err.Error()
			case allowed:
				answers[index] = remaining
			default:
				answers[index] = false
			}
		}
		must(out.Encode(answers))
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) == 1 {
		serve(os.Stdin, os.Stdout)
		return
	}
	listener, err := net.Listen("tcp", "127.0.0.1:"+os.Args[1])
	must(err)
	for {
		connection, err := listener.Accept()
		must(err)
		go serve(connection, connection)
	}
}
