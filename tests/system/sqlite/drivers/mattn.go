//go:build mattn

package main

import (
	"errors"

	"github.com/mattn/go-sqlite3"
)

const driverName = "sqlite3"

// codeOf returns the result code of SQLite, or 0 for another error.
func codeOf(err error) int {
	var failure sqlite3.Error
	if errors.As(err, &failure) {
		return int(failure.Code)
	}
	return 0
}
