// Load for client.sh through go-dqlite: the work of testkit/src/bin/client_load.rs.
//
//	go_load ADDRESS WORKLOAD CLIENTS SECONDS text|prepared
//
// Prints the calls in a second, and the median and the 99th percentile of their time in microseconds. With
// "prepared", each statement is prepared once; otherwise each call sends its text.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"sort"
	"strconv"
	"strings"
	"time"

	"github.com/canonical/go-dqlite/v3/client"
	"github.com/canonical/go-dqlite/v3/driver"
)

var (
	ctx      = context.Background()
	db       *sql.DB
	prepared = map[string]*sql.Stmt{}
)

func exec(text string, arguments ...any) {
	var err error
	if statement := prepared[text]; statement != nil {
		_, err = statement.ExecContext(ctx, arguments...)
	} else {
		_, err = db.ExecContext(ctx, text, arguments...)
	}
	check(err)
}

func query(text string, arguments ...any) *sql.Rows {
	if statement := prepared[text]; statement != nil {
		rows, err := statement.QueryContext(ctx, arguments...)
		check(err)
		return rows
	}
	rows, err := db.QueryContext(ctx, text, arguments...)
	check(err)
	return rows
}

const (
	insert = "INSERT INTO rows (value) VALUES (?)"
	read   = "SELECT value FROM rows WHERE id = ?"
	page   = "SELECT id, value FROM rows WHERE id <= 1000"
	first  = "UPDATE rows SET value = ? WHERE id = 1"
	second = "UPDATE rows SET value = ? WHERE id = 2"
)

func call(workload string, number int) {
	switch workload {
	case "insert":
		exec(insert, strings.Repeat("x", 100))
	case "read":
		rows := query(read, number%1000+1)
		var value string
		for rows.Next() {
			check(rows.Scan(&value))
		}
		check(rows.Err())
	case "page":
		rows := query(page)
		var values []string
		for rows.Next() {
			var id int64
			var value string
			check(rows.Scan(&id, &value))
			values = append(values, value)
		}
		check(rows.Err())
		if len(values) != 1000 {
			panic("rows are missing")
		}
	case "transaction":
		tx, err := db.BeginTx(ctx, nil)
		check(err)
		for _, text := range []string{first, second} {
			if statement := prepared[text]; statement != nil {
				_, err = tx.StmtContext(ctx, statement).ExecContext(ctx, number)
			} else {
				_, err = tx.ExecContext(ctx, text, number)
			}
			check(err)
		}
		check(tx.Commit())
	}
}

func main() {
	address, workload := os.Args[1], os.Args[2]
	clients, _ := strconv.Atoi(os.Args[3])
	seconds, _ := strconv.Atoi(os.Args[4])
	store := client.NewInmemNodeStore()
	check(store.Set(ctx, []client.NodeInfo{{ID: 1, Address: address}}))
	dqlite, err := driver.New(store)
	check(err)
	sql.Register("dqlite", dqlite)
	db, err = sql.Open("dqlite", "bench")
	check(err)
	db.SetMaxOpenConns(clients)
	db.SetMaxIdleConns(clients)
	if os.Args[5] == "prepared" {
		for _, text := range []string{insert, read, page, first, second} {
			prepared[text], err = db.PrepareContext(ctx, text)
			check(err)
		}
	}
	call(workload, 0)
	end := time.Now().Add(time.Duration(seconds) * time.Second)
	results := make(chan []time.Duration)
	for i := 0; i < clients; i++ {
		go func() {
			var times []time.Duration
			for time.Now().Before(end) {
				begin := time.Now()
				call(workload, len(times))
				times = append(times, time.Since(begin))
			}
			results <- times
		}()
	}
	var times []time.Duration
	for i := 0; i < clients; i++ {
		times = append(times, <-results...)
	}
	sort.Slice(times, func(i, j int) bool { return times[i] < times[j] })
	at := func(part int) int64 { return times[len(times)*part/100].Microseconds() }
	fmt.Println(len(times)/seconds, at(50), at(99))
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
