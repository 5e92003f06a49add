// Waits for commits with PRAGMA dqlite_wait, through the unmodified driver of go-dqlite.
//
//	waiter SERVERS follow                    reads numbers; commits so often, each time until a waiter has seen it
//	waiter SERVERS crowd WAITERS DATABASES   waits in vain until its input ends
//
// After each number, "follow" prints the median and the largest time from the writer's answer to the waiter's,
// and the median from the writer's request, in microseconds.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"log"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/canonical/go-dqlite/v3/client"
	"github.com/canonical/go-dqlite/v3/driver"
)

const patience = time.Minute

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

// Repeats a call while the cluster elects a leader.
func insist(call func() error) {
	end := time.Now().Add(patience)
	for err := call(); err != nil; err = call() {
		if time.Now().After(end) {
			log.Fatal(err)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func write(db *sql.DB, text string) {
	insist(func() error { _, err := db.Exec(text); return err })
}

// Sends the pragma in one of four ways: as a text or prepared, as a query or without rows.
func wait(db *sql.DB, text string, way int64) (index int64, err error) {
	query := func() *sql.Row { return db.QueryRow(text) }
	exec := func() (sql.Result, error) { return db.Exec(text) }
	if way&1 != 0 {
		statement, err := db.Prepare(text)
		if err != nil {
			return 0, err
		}
		defer statement.Close()
		query = func() *sql.Row { return statement.QueryRow() }
		exec = func() (sql.Result, error) { return statement.Exec() }
	}
	if way&2 == 0 {
		err = query().Scan(&index)
		return index, err
	}
	result, err := exec()
	if err != nil {
		return 0, err
	}
	return result.LastInsertId()
}

type sight struct {
	value int64
	at    time.Time
}

// Reads only if the index has changed, so a commit that does not change it is never reported.
func watch(db *sql.DB, sights chan<- sight) {
	for seen, value := int64(0), int64(0); ; {
		var index int64
		insist(func() (err error) {
			index, err = wait(db, fmt.Sprintf("PRAGMA dqlite_wait='%d,10000'", seen), value)
			return err
		})
		if at := time.Now(); index != seen {
			insist(func() error { return db.QueryRow("PRAGMA user_version").Scan(&value) })
			seen = index
			sights <- sight{value, at}
		}
	}
}

func follow() {
	writer, sights, value := must(sql.Open("dqlite", "app")), make(chan sight, 64), int64(0)
	go watch(must(sql.Open("dqlite", "app")), sights)
	for rounds := 0; ; {
		if _, err := fmt.Scan(&rounds); err != nil {
			return
		}
		var afterAnswer, afterRequest []int
		for ; rounds > 0; rounds-- {
			// Mostly the waiter is waiting again by then.
			time.Sleep(5 * time.Millisecond)
			value++
			sent := time.Now()
			write(writer, fmt.Sprintf("PRAGMA user_version = %d", value))
			answered, seen := time.Now(), sight{}
			for seen.value != value {
				select {
				case seen = <-sights:
				case <-time.After(patience):
					log.Fatalf("the waiter has missed commit %d", value)
				}
			}
			afterAnswer = append(afterAnswer, int(seen.at.Sub(answered).Microseconds()))
			afterRequest = append(afterRequest, int(seen.at.Sub(sent).Microseconds()))
		}
		sort.Ints(afterAnswer)
		sort.Ints(afterRequest)
		count := len(afterAnswer)
		fmt.Println(afterAnswer[count/2], afterAnswer[count-1], afterRequest[count/2])
	}
}

func crowd(waiters, databases int) {
	var ready sync.WaitGroup
	for number := 0; number < waiters; number++ {
		db := must(sql.Open("dqlite", fmt.Sprintf("crowd%d", number%databases)))
		write(db, "CREATE TABLE IF NOT EXISTS t (n)")
		ready.Add(1)
		// The first waits have different lengths, so that the later ones do not end together.
		go func(limitMs int) {
			seen := must(wait(db, "PRAGMA dqlite_wait", 0))
			ready.Done()
			for ; ; limitMs = 10000 {
				seen = must(wait(db, fmt.Sprintf("PRAGMA dqlite_wait='%d,%d'", seen, limitMs), 0))
			}
		}(10000 * number / waiters)
	}
	ready.Wait()
	fmt.Println("ready")
	must(io.Copy(io.Discard, os.Stdin))
}

func main() {
	var servers []client.NodeInfo
	for _, address := range strings.Split(os.Args[1], ",") {
		servers = append(servers, client.NodeInfo{Address: address})
	}
	store := client.NewInmemNodeStore()
	store.Set(context.Background(), servers)
	sql.Register("dqlite", must(driver.New(store)))
	if os.Args[2] == "follow" {
		follow()
	} else {
		crowd(must(strconv.Atoi(os.Args[3])), must(strconv.Atoi(os.Args[4])))
	}
}
