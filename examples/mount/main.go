// Writes a row through a mount, without cgo. docs/reference/sqlite-programs.md has the commands.
package main

import (
	"database/sql"
	"log"

	_ "modernc.org/sqlite"
)

func main() {
	db, err := sql.Open("sqlite", "/mnt/dqlite/db/app?_pragma=busy_timeout(20000)&_txlock=immediate")
	if err == nil {
		_, err = db.Exec("INSERT INTO greetings VALUES (?)", "Go")
	}
	if err != nil {
		log.Fatal(err)
	}
}
