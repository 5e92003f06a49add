// Load for hosts.py through go-dqlite, with the habits of LXD, Incus and Juju.
//
//	load-go FILE read-NAME|write-NAME MEMBERS WARM_UP_MS MEASURED_MS DATABASE ADDRESSES
//
// The arguments after FILE are those of load.c, and the output is like its output. Each member has one
// connection, and repeats the read or the write of FILE in a transaction. The database must be new. Any error
// other than SQLITE_BUSY ends the program.
//
// FILE has sections of SQL, each below one of these lines:
//
//	-- schema                        statements that create and fill the tables
//	-- read HOW ROWS PARAMETER...    the next statement of the read
//	-- write HOW ROWS PARAMETER...   the next statement of the write
//	-- stored                        a query for the names of the objects that writes have stored whole
//
// HOW is "text" or "prepared", and "text*10" runs the statement ten times. It must return or change ROWS
// rows. A PARAMETER is an integer, a word, or one of these:
//
//	$old  one of the names old-0 to old-199, which the schema must have stored
//	$new  the name of the object that this write creates, which begins with "new-"
//	$id   the id of the first row that this transaction has inserted
//	$key  a word that differs in each run of a repeated statement
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/canonical/go-dqlite/v3/client"
	"github.com/canonical/go-dqlite/v3/driver"
)

const (
	oldNames = 200
	// LXD and Incus sleep for this long after "database is locked".
	pauseMin = 20 * time.Millisecond
	pauseMax = 180 * time.Millisecond
)

var heading = regexp.MustCompile(`(?m)^-- (schema|stored|read|write)((?: .*)?)$`)

type statement struct {
	text       string
	isPrepared bool
	runs       int
	rows       int
	parameters []string
}

type workload struct {
	schema      string
	stored      string
	transaction []statement
}

// parse returns the workload of a file, with the transaction of one kind, "read" or "write".
func parse(file string, kind string) (parsed workload) {
	texts := heading.Split(file, -1)[1:]
	for i, match := range heading.FindAllStringSubmatch(file, -1) {
		text := strings.TrimSpace(texts[i])
		switch match[1] {
		case "schema":
			parsed.schema = text
		case "stored":
			parsed.stored = text
		case kind:
			words := strings.Fields(match[2])
			how, runs, isRepeated := strings.Cut(words[0], "*")
			if !isRepeated {
				runs = "1"
			}
			expect(how == "text" || how == "prepared", "neither text nor prepared: %s", match[0])
			rows := must(strconv.Atoi(words[1]))
			next := statement{text, how == "prepared", must(strconv.Atoi(runs)), rows, words[2:]}
			parsed.transaction = append(parsed.transaction, next)
		}
	}
	expect(parsed.schema != "" && parsed.stored != "" && parsed.transaction != nil, "the file lacks a section")
	return parsed
}

// object has what the parameters of one transaction stand for.
type object struct {
	oldName string
	newName string
	id      int64
}

func (o *object) values(parameters []string, run int) []any {
	values := make([]any, len(parameters))
	for i, parameter := range parameters {
		switch {
		case parameter == "$old":
			values[i] = o.oldName
		case parameter == "$new":
			values[i] = o.newName
		case parameter == "$id":
			values[i] = o.id
		case parameter == "$key":
			values[i] = "user.key" + strconv.Itoa(run)
		case strings.Trim(parameter, "0123456789") == "":
			values[i] = must(strconv.Atoi(parameter))
		default:
			values[i] = parameter
		}
	}
	return values
}

type member struct {
	db          *sql.DB
	transaction []statement
	prepared    map[string]*sql.Stmt
	// The names of all acknowledged writes.
	written []string
	// Of the transactions that have ended after the warm-up.
	latencies []time.Duration
	repeats   int
}

func newMember(db *sql.DB, transaction []statement) *member {
	check(db.Ping())
	m := &member{db: db, transaction: transaction, prepared: map[string]*sql.Stmt{}}
	for _, each := range transaction {
		if each.isPrepared {
			m.prepared[each.text] = must(db.Prepare(each.text))
		}
	}
	return m
}

// query returns the number of rows.
func (m *member) query(tx *sql.Tx, s statement, values []any) (count int, err error) {
	var rows *sql.Rows
	if s.isPrepared {
		rows, err = tx.Stmt(m.prepared[s.text]).Query(values...)
	} else {
		rows, err = tx.Query(s.text, values...)
	}
	if err != nil {
		return 0, err
	}
	for rows.Next() {
		count++
	}
	return count, rows.Err()
}

// exec returns the number of changed rows.
func (m *member) exec(tx *sql.Tx, s statement, values []any, o *object) (count int, err error) {
	var result sql.Result
	if s.isPrepared {
		result, err = tx.Stmt(m.prepared[s.text]).Exec(values...)
	} else {
		result, err = tx.Exec(s.text, values...)
	}
	if err != nil {
		return 0, err
	}
	if o.id == 0 {
		o.id = must(result.LastInsertId())
	}
	return int(must(result.RowsAffected())), nil
}

func (m *member) attempt(o object) error {
	tx, err := m.db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback()
	for _, s := range m.transaction {
		for run := range s.runs {
			var count int
			if values := o.values(s.parameters, run); strings.HasPrefix(s.text, "SELECT") {
				count, err = m.query(tx, s, values)
			} else {
				count, err = m.exec(tx, s, values, &o)
			}
			if err != nil {
				return fmt.Errorf("%s: %w", s.text, err)
			}
			if count != s.rows {
				return fmt.Errorf("%s: %d rows instead of %d", s.text, count, s.rows)
			}
		}
	}
	if err = tx.Commit(); err != nil {
		// The transaction may still be open, although database/sql has forgotten it.
		m.db.Exec("ROLLBACK")
	}
	return err
}

// complete runs the transaction until it commits, and returns how often it was repeated.
func (m *member) complete(o object) int {
	for repeats := 0; ; repeats++ {
		err := m.attempt(o)
		if err == nil {
			return repeats
		}
		failure, isFailure := errors.AsType[driver.Error](err)
		expect(isFailure && failure.Code&0xff == driver.ErrBusy, "%v", err)
		time.Sleep(pauseMin + rand.N(pauseMax-pauseMin))
	}
}

// opener returns a function that opens the database with one connection.
func opener(database string, addresses string) func() *sql.DB {
	var nodes []client.NodeInfo
	for address := range strings.SplitSeq(addresses, ",") {
		nodes = append(nodes, client.NodeInfo{Address: address})
	}
	store := client.NewInmemNodeStore()
	check(store.Set(context.Background(), nodes))
	dqlite := must(driver.New(store))
	return func() *sql.DB {
		db := sql.OpenDB(must(dqlite.OpenConnector(database)))
		db.SetMaxOpenConns(1)
		return db
	}
}

func checkStored(db *sql.DB, query string, acknowledged []string) {
	var stored []string
	rows := must(db.Query(query))
	for rows.Next() {
		var name string
		check(rows.Scan(&name))
		stored = append(stored, name)
	}
	check(rows.Err())
	slices.Sort(stored)
	slices.Sort(acknowledged)
	expect(slices.Equal(stored, acknowledged),
		"the %d stored writes differ from the %d acknowledged ones", len(stored), len(acknowledged))
}

func main() {
	kind, _, _ := strings.Cut(os.Args[2], "-")
	work := parse(string(must(os.ReadFile(os.Args[1]))), kind)
	open := opener(os.Args[6], os.Args[7])
	db := open()
	must(db.Exec("BEGIN; " + work.schema + "; COMMIT"))
	members := make([]*member, must(strconv.Atoi(os.Args[3])))
	for i := range members {
		members[i] = newMember(open(), work.transaction)
	}

	var measured atomic.Int64
	var isWarm, isOver atomic.Bool
	var running sync.WaitGroup
	for i, m := range members {
		running.Go(func() {
			for !isOver.Load() {
				o := object{oldName: "old-" + strconv.Itoa(rand.N(oldNames))}
				if kind == "write" {
					o.newName = fmt.Sprintf("new-%d-%d", i, len(m.written))
					m.written = append(m.written, o.newName)
				}
				begin := time.Now()
				repeats := m.complete(o)
				// This includes those that end after the measured time, which may have waited longest.
				if isWarm.Load() {
					m.latencies = append(m.latencies, time.Since(begin))
					m.repeats += repeats
					measured.Add(1)
				}
			}
		})
	}
	time.Sleep(must(time.ParseDuration(os.Args[4] + "ms")))
	fmt.Println("begin")
	begin := time.Now()
	isWarm.Store(true)
	time.Sleep(must(time.ParseDuration(os.Args[5] + "ms")))
	done, seconds := measured.Load(), time.Since(begin).Seconds()
	isOver.Store(true)
	fmt.Println("end")
	running.Wait()

	var written []string
	var latencies []time.Duration
	repeats := 0
	for _, m := range members {
		written = append(written, m.written...)
		latencies = append(latencies, m.latencies...)
		repeats += m.repeats
	}
	checkStored(db, work.stored, written)
	expect(len(latencies) > 0, "no transaction has ended after the warm-up")
	slices.Sort(latencies)
	fmt.Printf(`{"seconds": %f, "done": %d, "p99_us": %d, "repeats": %f, "refusals": []}`+"\n",
		seconds, done, latencies[len(latencies)*99/100].Microseconds(), float64(repeats)/float64(len(latencies)))
}

func expect(isTrue bool, format string, arguments ...any) {
	if !isTrue {
		panic(fmt.Sprintf(format, arguments...))
	}
}

func check(err error) {
	expect(err == nil, "%v", err)
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
