// Checks that a history of a key-value store is linearizable.
//
// Reads a JSON array of operations from standard input, and prints Ok, Illegal or Unknown.
// The argument is the time limit, such as 60s.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

type operation struct {
	Key      string
	Value    *string // nil only reads
	Expected *string // nil sets the value in any case
	Found    *string // the value before the operation; nil if the client did not learn it
	Began    int64
	Ended    *int64 // nil if the operation may take effect at any later time
}

func byKey(history []porcupine.Operation) (parts [][]porcupine.Operation) {
	keys := map[string][]porcupine.Operation{}
	for _, each := range history {
		key := each.Input.(operation).Key
		keys[key] = append(keys[key], each)
	}
	for _, part := range keys {
		parts = append(parts, part)
	}
	return parts
}

func step(state, input, _ any) (bool, any) {
	value, op := state.(string), input.(operation)
	if op.Found != nil && *op.Found != value {
		return false, value
	}
	if op.Value != nil && (op.Expected == nil || *op.Expected == value) {
		return true, *op.Value
	}
	return true, value
}

func main() {
	limit, err := time.ParseDuration(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var operations []operation
	if err := json.NewDecoder(os.Stdin).Decode(&operations); err != nil {
		log.Fatal(err)
	}
	history := make([]porcupine.Operation, len(operations))
	for at, op := range operations {
		history[at] = porcupine.Operation{Input: op, Call: op.Began, Return: math.MaxInt64}
		if op.Ended != nil {
			history[at].Return = *op.Ended
		}
	}
	register := porcupine.Model{Partition: byKey, Init: func() any { return "" }, Step: step}
	fmt.Println(porcupine.CheckOperationsTimeout(register, history, limit))
}
