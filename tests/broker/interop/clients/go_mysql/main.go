// Runs statements through go-sql-driver/mysql, which Grafana uses, and prints their results as JSON.
//
// The argument is the connection string. Standard input has a JSON list of statements, each a list
// of its text and its parameters. The driver prepares a statement that has parameters.
package main

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	_ "github.com/go-sql-driver/mysql"
)

type result struct {
	Types []string `json:"types"`
	Rows  [][]any  `json:"rows"`
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func shown(value any, kind string) any {
	switch typed := value.(type) {
	case nil:
		return nil
	case time.Time:
		return typed.Format(time.RFC3339Nano)
	case []byte:
		if kind == "BLOB" {
			return fmt.Sprintf("%x", typed)
		}
		return string(typed)
	}
	return fmt.Sprint(value)
}

func run(database *sql.DB, text string, parameters []any) (found result) {
	rows, err := database.Query(text, parameters...)
	check(err)
	columns, err := rows.ColumnTypes()
	check(err)
	for _, column := range columns {
		found.Types = append(found.Types, column.DatabaseTypeName())
	}
	for rows.Next() {
		values, targets := make([]any, len(columns)), make([]any, len(columns))
		for at := range values {
			targets[at] = &values[at]
		}
		check(rows.Scan(targets...))
		for at, value := range values {
			values[at] = shown(value, found.Types[at])
		}
		found.Rows = append(found.Rows, values)
	}
	check(rows.Err())
	return found
}

func main() {
	database, err := sql.Open("mysql", os.Args[1])
	check(err)
	check(database.Ping()) // Grafana's health check
	var statements [][]any
	check(json.NewDecoder(os.Stdin).Decode(&statements))
	var results []result
	for _, statement := range statements {
		results = append(results, run(database, statement[0].(string), statement[1:]))
	}
	check(json.NewEncoder(os.Stdout).Encode(results))
}
