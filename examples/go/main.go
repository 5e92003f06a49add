// One node of a cluster, with a database. docs/guide/embedding.md has the commands.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/canonical/go-dqlite/v3/app"
)

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: myapp ADDRESS [NODE]...")
	}
	ctx := context.Background()
	address, others := os.Args[1], os.Args[2:]
	directory := "/tmp/myapp-go-" + address
	check(os.MkdirAll(directory, 0o755))
	node, err := app.New(directory, app.WithAddress(address), app.WithCluster(others))
	check(err)
	defer node.Close()
	check(node.Ready(ctx))
	db, err := node.Open(ctx, "mydb")
	check(err)
	_, err = db.Exec("CREATE TABLE IF NOT EXISTS visits (at TEXT)")
	check(err)
	_, err = db.Exec("INSERT INTO visits VALUES (datetime())")
	check(err)
	var count int
	check(db.QueryRow("SELECT count(*) FROM visits").Scan(&count))

	stop := make(chan os.Signal, 1)
	signal.Notify(stop, os.Interrupt, syscall.SIGTERM)
	fmt.Println("visits:", count)
	<-stop
	node.Handover(ctx) // gives leadership and vote to another node, if there is one
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
