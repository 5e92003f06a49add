// Executes the orders of driver_connection.py with a SQLite driver for Go.
// The build tag mattn chooses the driver.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"log"
	"os"
)

type order struct {
	Action     string
	Connection int
	Text       string
}

type answer struct {
	Rows [][]any `json:"rows"`
	Code int     `json:"code"`
}

type connection struct {
	conn   *sql.Conn
	cursor *sql.Rows
}

var connections = map[int]*connection{}

// fetch returns at most limit rows, or all if limit is negative.
func fetch(rows *sql.Rows, limit int) ([][]any, error) {
	found := [][]any{}
	for len(found) != limit && rows.Next() {
		columns, err := rows.Columns()
		if err != nil {
			return nil, err
		}
		row := make([]any, len(columns))
		places := make([]any, len(columns))
		for i := range row {
			places[i] = &row[i]
		}
		if err := rows.Scan(places...); err != nil {
			return nil, err
		}
		found = append(found, row)
	}
	return found, rows.Err()
}

func execute(o order) ([][]any, error) {
	ctx := context.Background()
	if o.Action == "connect" {
		db, err := sql.Open(driverName, o.Text)
		if err != nil {
			return nil, err
		}
		conn, err := db.Conn(ctx)
		connections[o.Connection] = &connection{conn: conn}
		return nil, err
	}
	c := connections[o.Connection]
	if c.cursor != nil && (o.Action == "start" || o.Action == "close") {
		c.cursor.Close()
		c.cursor = nil
	}
	switch o.Action {
	case "all":
		rows, err := c.conn.QueryContext(ctx, o.Text)
		if err != nil {
			return nil, err
		}
		defer rows.Close()
		return fetch(rows, -1)
	case "start":
		var err error
		c.cursor, err = c.conn.QueryContext(ctx, o.Text)
		return nil, err
	case "next":
		if c.cursor != nil {
			return fetch(c.cursor, 1)
		}
	}
	return nil, nil
}

func main() {
	orders := json.NewDecoder(os.Stdin)
	answers := json.NewEncoder(os.Stdout)
	var o order
	for orders.Decode(&o) == nil {
		rows, err := execute(o)
		a := answer{Rows: rows}
		if err != nil {
			if a.Code = codeOf(err); a.Code == 0 {
				log.Fatal(o, err)
			}
		}
		if err := answers.Encode(a); err != nil {
			log.Fatal(err)
		}
	}
}
