// Load for bank.py through go-dqlite, which sends the writes of each transfer as one text.
//
//	load-go text-bank CLIENTS WARM_UP_MS MEASURED_MS DATABASE ADDRESSES
//
// The arguments and the output are those of load.c. Any error ends the program.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/canonical/go-dqlite/v3/client"
	"github.com/canonical/go-dqlite/v3/driver"
)

// As in workloads.c.
const (
	accounts  = 100000
	tellers   = 100
	branches  = 10
	amountMax = 5000
)

const writes = `BEGIN IMMEDIATE;
	UPDATE accounts SET balance = balance + ? WHERE id = ?;
	UPDATE tellers SET balance = balance + ? WHERE id = ?;
	UPDATE branches SET balance = balance + ? WHERE id = ?;
	INSERT INTO history VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP);
	COMMIT`

// commit is the function of docs/guide/clients.md.
func commit(ctx context.Context, db *sql.DB, text string, parameters ...any) error {
	connection, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer connection.Close()
	_, err = connection.ExecContext(ctx, text, parameters...)
	return err
}

func transfer(ctx context.Context, db *sql.DB) {
	account := 1 + rand.Intn(accounts)
	teller := 1 + rand.Intn(tellers)
	branch := 1 + rand.Intn(branches)
	amount := rand.Intn(2*amountMax+1) - amountMax
	check(commit(ctx, db, writes,
		amount, account,
		amount, teller,
		amount, branch,
		teller, branch, account, amount))
	var balance int64
	check(db.QueryRowContext(ctx, "SELECT balance FROM accounts WHERE id = ?", account).Scan(&balance))
}

func open(ctx context.Context, database string, addresses string) *sql.DB {
	var nodes []client.NodeInfo
	for _, address := range strings.Split(addresses, ",") {
		nodes = append(nodes, client.NodeInfo{Address: address})
	}
	store := client.NewInmemNodeStore()
	check(store.Set(ctx, nodes))
	dqlite, err := driver.New(store)
	check(err)
	sql.Register("dqlite", dqlite)
	db, err := sql.Open("dqlite", database)
	check(err)
	return db
}

func main() {
	ctx := context.Background()
	clients, err := strconv.Atoi(os.Args[2])
	check(err)
	db := open(ctx, os.Args[5], os.Args[6])
	db.SetMaxIdleConns(clients)

	var written atomic.Int64
	var isOver atomic.Bool
	var running sync.WaitGroup
	for i := 0; i < clients; i++ {
		running.Add(1)
		go func() {
			defer running.Done()
			for !isOver.Load() {
				transfer(ctx, db)
				written.Add(1)
			}
		}()
	}
	sleep(os.Args[3])
	fmt.Println("begin")
	begin := time.Now()
	before := written.Load()
	sleep(os.Args[4])
	done := written.Load() - before
	seconds := time.Since(begin).Seconds()
	isOver.Store(true)
	running.Wait()
	fmt.Printf(`{"seconds": %f, "done": %d, "written": %d, "refusals": []}`+"\n", seconds, done, written.Load())
}

func sleep(milliseconds string) {
	duration, err := time.ParseDuration(milliseconds + "ms")
	check(err)
	time.Sleep(duration)
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
