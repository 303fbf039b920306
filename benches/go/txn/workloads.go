package main

import (
	"context"
	"log"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"
)

const openingBalance = 1000

// guard has a low hash, so a transaction that tests it has to lock it in another partition than its home.
const guard = "leader/23"

type workload struct {
	operation func(ctx context.Context, kv store, accounts int) error
	// background runs beside the operations, if it is set.
	background func(kv store)
}

var workloads = map[string]workload{
	"transfer": {operation: func(ctx context.Context, kv store, accounts int) error {
		return kv.transfer(ctx, draw(2, accounts), false)
	}},
	"transfer-multi-get": {operation: func(ctx context.Context, kv store, accounts int) error {
		return kv.transfer(ctx, draw(2, accounts), true)
	}},
	"transfer-ten-keys": {operation: func(ctx context.Context, kv store, _ int) error {
		return kv.transfer(ctx, draw(2, 10), false)
	}},
	"shared-condition": {operation: func(ctx context.Context, kv store, accounts int) error {
		return kv.put(ctx, guard, draw(1, accounts))
	}},
	"put-two": {operation: func(ctx context.Context, kv store, accounts int) error {
		return kv.put(ctx, "", draw(2, accounts))
	}},
	"put-two-ten-keys": {operation: func(ctx context.Context, kv store, _ int) error {
		return kv.put(ctx, "", draw(2, 10))
	}},
	"put-two-one-tag": {operation: func(ctx context.Context, kv store, accounts int) error {
		tag := "{" + draw(1, accounts)[0] + "}"
		return kv.put(ctx, "", []string{tag + "a", tag + "b"})
	}},
	"read-ten": {operation: func(ctx context.Context, kv store, accounts int) error {
		return kv.read(ctx, draw(10, accounts))
	}},
	"read-two":         {operation: readPair},
	"read-two-written": {operation: readPair, background: writePair},
}

var pair = []string{account(0), account(1)}

func readPair(ctx context.Context, kv store, _ int) error {
	return kv.read(ctx, pair)
}

// writePair puts one of the two keys nine times per second.
func writePair(kv store) {
	for range time.Tick(time.Second / 9) {
		if err := kv.put(context.Background(), "", []string{pair[rand.N(2)]}); err != nil {
			log.Fatal(err)
		}
	}
}

func account(number int) string {
	return "account/" + strconv.Itoa(number)
}

// draw returns different keys among the first accounts.
func draw(count, accounts int) []string {
	var keys []string
	for len(keys) < count {
		if key := account(rand.N(accounts)); !slices.Contains(keys, key) {
			keys = append(keys, key)
		}
	}
	return keys
}
