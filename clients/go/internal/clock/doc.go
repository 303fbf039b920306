// Package clock measures time that includes suspensions of the machine, during which Go's monotonic clock stops.
package clock
