// Runs one scenario with Sarama or franz-go and prints what the client observed, as JSON.
//
// Usage: client sarama|franz-go records|transactions|gaps BOOTSTRAP NAME
package main

import (
	"context"
	"encoding/json"
	"os"
	"strings"
	"time"
)

type result = map[string]any

var (
	brokers = strings.Split(os.Args[3], ",")
	name    = os.Args[4] // of the topic and the transactional id
	groupID = name + "-" + os.Args[1]
	ctx     context.Context
	codecs  = []string{"none", "gzip", "snappy", "lz4", "zstd"}
	start   = time.Now().Add(-time.Minute).Truncate(time.Millisecond)
	padding = strings.Repeat(" ", 1000) // franz-go compresses only if that saves space
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// eventually waits until a change of metadata has reached the broker that answers.
func eventually(done func() bool) {
	for !done() {
		check(ctx.Err())
		time.Sleep(50 * time.Millisecond)
	}
}

func main() {
	var cancel func()
	ctx, cancel = context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	scenario := map[string]func() result{
		"sarama records":        saramaRecords,
		"sarama transactions":   saramaTransactions,
		"sarama gaps":           func() result { return result{"read": saramaRead(20)} },
		"franz-go gaps":         func() result { return result{"read": franzRead(20)} },
		"franz-go records":      franzRecords,
		"franz-go transactions": franzTransactions,
	}[os.Args[1]+" "+os.Args[2]]
	check(json.NewEncoder(os.Stdout).Encode(scenario()))
}
