module dqlite.test/porcupine

go 1.27

// Searches for an order of the transactions: a checker that others wrote, beside our own.
require github.com/anishathalye/porcupine v1.3.1
