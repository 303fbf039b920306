package differential

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// keys are few, so that requests meet. Some are prefixes of others, or have bytes that an encoding could get wrong.
var keys = []string{"\x00", "a", "a\x00", "a\x00\x00", "a\x01", "aa", "ab", "a\xff", "b", "b/1", "b/2", "{c}", "d", "\xff", "\xff\xff",
	string(bytes.Repeat([]byte{0}, 2000))}

// generator draws requests, including invalid ones.
type generator struct {
	*rand.Rand
	// What etcd has last reported.
	revision, compacted int64
}

func pick[T any](g *generator, choices ...T) T {
	return choices[g.IntN(len(choices))]
}

func (g *generator) oneIn(n int) bool {
	return g.IntN(n) == 0
}

func (g *generator) key() []byte {
	if g.oneIn(150) {
		return nil
	}
	return []byte(pick(g, keys...))
}

func (g *generator) rangeEnd() []byte {
	switch g.IntN(8) {
	case 0:
		return []byte{0}
	case 1, 2:
		return g.key()
	case 3:
		// This is longer than any key.
		return append(g.key(), make([]byte, 5000)...)
	}
	return nil
}

func (g *generator) value() []byte {
	switch {
	case g.oneIn(10):
		return nil
	case g.oneIn(3000):
		return bytes.Repeat([]byte{byte(g.Int()), 1, 2, 3}, pick(g, 1<<18, 1<<18+1, 300_000))
	}
	return fmt.Append(nil, g.IntN(6))
}

func (g *generator) lease() int64 {
	return pick[int64](g, 1, 2, 255, -1, math.MaxInt64)
}

func (g *generator) someRevision() int64 {
	switch g.IntN(8) {
	case 0:
		return g.Int64N(5) - 3
	case 1, 2:
		return g.compacted + g.Int64N(3) - 1
	case 3:
		return g.revision + g.Int64N(3) - 1
	}
	return g.revision - g.Int64N(min(g.revision-g.compacted, 300)+1)
}

// sometimes returns the zero value in all other cases.
func sometimes[T any](g *generator, n int, value T) (result T) {
	if g.oneIn(n) {
		return value
	}
	return result
}

// enum returns one of the defined numbers, or rarely the next.
func (g *generator) enum(defined int) int {
	if g.oneIn(100) {
		return defined
	}
	return g.IntN(defined)
}

func (g *generator) rangeRequest() *pb.RangeRequest {
	return &pb.RangeRequest{
		Key:               g.key(),
		RangeEnd:          pick(g, g.rangeEnd(), []byte{0}),
		Limit:             sometimes(g, 3, pick[int64](g, -1, 1, 2, 3, 7, math.MaxInt64)),
		Revision:          sometimes(g, 2, g.someRevision()),
		SortOrder:         sometimes(g, 4, pb.RangeRequest_SortOrder(g.enum(3))),
		SortTarget:        sometimes(g, 4, pb.RangeRequest_SortTarget(g.enum(5))),
		Serializable:      g.oneIn(5),
		KeysOnly:          g.oneIn(5),
		CountOnly:         g.oneIn(8),
		MinModRevision:    sometimes(g, 15, g.someRevision()),
		MaxModRevision:    sometimes(g, 15, g.someRevision()),
		MinCreateRevision: sometimes(g, 15, g.someRevision()),
		MaxCreateRevision: sometimes(g, 15, g.someRevision()),
	}
}

func (g *generator) put() *pb.PutRequest {
	r := &pb.PutRequest{
		Key:         g.key(),
		Value:       g.value(),
		Lease:       sometimes(g, 4, g.lease()),
		PrevKv:      g.oneIn(3),
		IgnoreValue: g.oneIn(20),
		IgnoreLease: g.oneIn(20),
	}
	if r.IgnoreValue && !g.oneIn(5) {
		r.Value = nil
	}
	return r
}

func (g *generator) deleteRange() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: g.key(), RangeEnd: sometimes(g, 2, g.rangeEnd()), PrevKv: g.oneIn(2)}
}

func (g *generator) compare() *pb.Compare {
	c := &pb.Compare{Key: g.key(), RangeEnd: sometimes(g, 2, g.rangeEnd()), Result: pb.Compare_CompareResult(g.enum(4))}
	c.Target = pb.Compare_CompareTarget(g.enum(5))
	operand := c.Target
	if g.oneIn(20) {
		operand = pb.Compare_CompareTarget(g.enum(5))
	}
	switch operand {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: g.Int64N(3)}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: g.someRevision()}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.someRevision()}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: fmt.Append(nil, g.IntN(6))}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: sometimes(g, 2, g.lease())}
	}
	return c
}

func (g *generator) txn(depth int) *pb.TxnRequest {
	r := &pb.TxnRequest{Success: g.ops(depth), Failure: g.ops(depth)}
	count := g.IntN(3)
	if g.oneIn(100) {
		count = 125 + g.IntN(5)
	}
	for range count {
		r.Compare = append(r.Compare, g.compare())
	}
	return r
}

func (g *generator) ops(depth int) []*pb.RequestOp {
	ops := make([]*pb.RequestOp, g.IntN(4))
	for at := range ops {
		ops[at] = &pb.RequestOp{}
		switch kind := g.IntN(10); {
		case g.oneIn(300):
		case kind < 3:
			ops[at].Request = &pb.RequestOp_RequestRange{RequestRange: g.rangeRequest()}
		case kind < 5:
			ops[at].Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.deleteRange()}
		case kind < 7 && depth < 2:
			ops[at].Request = &pb.RequestOp_RequestTxn{RequestTxn: g.txn(depth + 1)}
		default:
			put := g.put()
			// etcd crashes if an earlier operation of the transaction has deleted the key of such a put.
			if put.IgnoreValue || put.IgnoreLease {
				put.IgnoreValue = put.IgnoreValue && at+depth == 0
				put.IgnoreLease = put.IgnoreLease && at+depth == 0
			}
			ops[at].Request = &pb.RequestOp_RequestPut{RequestPut: put}
		}
	}
	return ops
}

func (g *generator) watch() *pb.WatchCreateRequest {
	r := &pb.WatchCreateRequest{
		Key:           g.key(),
		RangeEnd:      pick(g, g.rangeEnd(), []byte{0}),
		StartRevision: sometimes(g, 2, g.someRevision()),
		PrevKv:        g.oneIn(2),
		Fragment:      g.oneIn(3),
		WatchId:       sometimes(g, 4, 1+g.Int64N(4)),
	}
	for range sometimes(g, 3, 1+g.IntN(2)) {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_FilterType(g.enum(2)))
	}
	return r
}
