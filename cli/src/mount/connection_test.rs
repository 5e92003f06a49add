//! Tests of the states of a connection.
