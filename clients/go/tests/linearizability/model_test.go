// Package linearizability checks histories of the whole store with Porcupine.
package linearizability

import (
	"fmt"
	"slices"

	"github.com/anishathalye/porcupine"
)

// keys is the number of keys in a history. Each has a tag of its own.
const keys = 5

// store has the value of each key. Values are positive, and 0 means that the key does not exist.
type store [keys]int64

type action string

const (
	get    action = "get"
	put    action = "put"
	add    action = "add"
	remove action = "delete"
)

// step is an operation on one key, or a test of its value.
type step struct {
	action action
	key    int
	number int64
}

// input is a transaction. A call for a single key is one without conditions.
type input struct {
	conditions      []step
	then, otherwise []step
}

func (in input) writes() bool {
	return slices.ContainsFunc(slices.Concat(in.then, in.otherwise), func(s step) bool { return s.action != get })
}

type output struct {
	isUnknown bool
	succeeded bool
	// results has the value for a get, the sum for an addition, and otherwise 1 if the key existed.
	results []int64
}

func (s store) run(in input) (store, output) {
	out := output{succeeded: !slices.ContainsFunc(in.conditions, func(c step) bool { return s[c.key] != c.number })}
	steps := in.otherwise
	if out.succeeded {
		steps = in.then
	}
	for _, step := range steps {
		result := min(s[step.key], 1)
		switch step.action {
		case get:
			result = s[step.key]
		case put:
			s[step.key] = step.number
		case add:
			s[step.key] += step.number
			result = s[step.key]
		case remove:
			s[step.key] = 0
		}
		out.results = append(out.results, result)
	}
	return s, out
}

// model is not partitioned by key, so a torn transaction has no explanation. A write with an unknown outcome never returns,
// so it can take effect at any later time, including after all other calls.
var model = porcupine.Model{
	Init: func() any { return store{} },
	Step: func(before, in, seen any) (bool, any) {
		after, want := before.(store).run(in.(input))
		got := seen.(output)
		return got.isUnknown || got.succeeded == want.succeeded && slices.Equal(got.results, want.results), after
	},
	DescribeOperation: func(in, out any) string { return fmt.Sprintf("%v -> %+v", in, out) },
}
