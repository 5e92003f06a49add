//go:build !mattn

package main

import (
	"errors"

	"modernc.org/sqlite"
)

const driverName = "sqlite"

// codeOf returns the result code of SQLite, or 0 for another error.
func codeOf(err error) int {
	var failure *sqlite.Error
	if errors.As(err, &failure) {
		return failure.Code()
	}
	return 0
}
