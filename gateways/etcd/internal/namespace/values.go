package namespace

import (
	"context"
	"maps"
	"slices"

	"github.com/maypok86/otter/v2"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

const (
	cacheBytes = 32 << 20
	// cacheOverhead is roughly the memory of an entry of the cache, without its key and its value.
	cacheOverhead = 128

	// With these weights, a fetch has at most 2,048 keys, which are less than the 3 MiB of a request.
	maxFetchWeight = 2 << 20
	partWeight     = 1 << 10
)

// values reads the parts of values. They never change, so its cache is never outdated.
type values struct {
	cache   *otter.Cache[string, []byte]
	fetches *batcher[string, []byte]
}

func newValues(ctx context.Context, records records) *values {
	v := &values{cache: otter.Must(&otter.Options[string, []byte]{
		MaximumWeight: cacheBytes,
		Weigher:       func(key string, value []byte) uint32 { return uint32(cacheOverhead + len(key) + len(value)) },
	})}
	v.fetches = newBatcher(ctx, maxFetchWeight, func(keys []string) ([][]byte, error) { return v.fetch(ctx, records, keys) })
	return v
}

// get implements [mvcc.Store.Fetch].
func (v *values) get(ctx context.Context, parts []layout.Part) ([][]byte, error) {
	found := make([][]byte, len(parts))
	for next := 0; next < len(parts); {
		var missing []string
		var positions []int
		weight := 0
		for ; next < len(parts); next++ {
			part := parts[next]
			if value, isCached := v.cache.GetIfPresent(part.Key); isCached {
				found[next] = value
				continue
			}
			more := partWeight + len(part.Key) + part.Bytes
			if weight+more > maxFetchWeight {
				break
			}
			weight += more
			missing = append(missing, part.Key)
			positions = append(positions, next)
		}
		if len(missing) == 0 {
			break
		}
		fetched, err := v.fetches.do(ctx, missing, weight)
		if err != nil {
			return nil, err
		}
		for at, position := range positions {
			found[position] = fetched[at]
		}
	}
	return found, nil
}

// fetch reads each key at most once, because many watchers ask for the same value at the same time.
func (v *values) fetch(ctx context.Context, records records, keys []string) ([][]byte, error) {
	found := make([][]byte, len(keys))
	missing := map[string][]int{}
	for at, key := range keys {
		if value, isCached := v.cache.GetIfPresent(key); isCached {
			found[at] = value
		} else {
			missing[key] = append(missing[key], at)
		}
	}
	if len(missing) == 0 {
		return found, nil
	}
	distinct := slices.Collect(maps.Keys(missing))
	fetched, err := records.fetch(ctx, distinct)
	if err != nil {
		return nil, err
	}
	for at, key := range distinct {
		for _, position := range missing[key] {
			found[position] = fetched[at]
		}
		if fetched[at] != nil {
			v.cache.Set(key, fetched[at])
		}
	}
	return found, nil
}
