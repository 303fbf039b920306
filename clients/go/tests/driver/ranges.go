package main

import (
	"context"

	rushkv "github.com/rushkv/rushkv/clients/go"
)

func pairOf(count rushkv.Count) [2]uint64 {
	return [2]uint64{count.Keys, count.Bytes}
}

func (d *driver) countByPrefix(ctx context.Context, r request) (map[string][2]uint64, error) {
	counts, err := d.kv.CountByPrefix(ctx, r.Prefix, r.Separator, r.Depth)
	pairs := map[string][2]uint64{}
	for prefix, count := range counts {
		pairs[prefix] = pairOf(count)
	}
	return pairs, err
}

// beginDeletion returns the token as numbers, because JSON would have Base64 for bytes.
func (d *driver) beginDeletion(ctx context.Context, r request) ([]int, error) {
	deletion, err := d.kv.BeginDeletion(ctx, rushkv.Range(r.Start, r.End))
	if err != nil {
		return nil, err
	}
	var token []int
	for _, value := range deletion.Token() {
		token = append(token, int(value))
	}
	return token, nil
}
