package mvcc

import (
	"time"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
)

const (
	// MaxExactRevision is the highest one that survives the JSON of Lua, which writes 14 digits.
	MaxExactRevision = 1e14 - 1
	// A jump leaves one revision for each tick since the start. With these, revisions stay exact until 2057.
	jumpTick       = 10 * time.Microsecond
	jumpStartMicro = 1_767_225_600_000_000 // 2026-01-01
)

// Jump returns a head that continues with revisions that were never used, after the records may have returned to an earlier state. A
// namespace uses less than one revision per tick, so the clock is ahead of all. Each earlier watch and read gets "compacted", and starts
// again. seen is the highest revision that is known to have been used. The head must have no deletion.
func Jump(head layout.Head, clusterID string, seen int64, now time.Time) layout.Head {
	seen = max(seen, head.Revision)
	clock := max(now.UnixMicro()-jumpStartMicro, 0) / jumpTick.Microseconds()
	// Such a namespace has jumped to the time in microseconds, and only that clock is ahead of the revisions that it may have lost.
	if seen > MaxExactRevision {
		clock = now.UnixMicro()
	}
	head.Lead = max(head.Lead, seen+1-clock)
	head.Revision = clock + head.Lead
	head.Compacted = head.Revision
	head.Epoch = head.Revision
	head.ClusterID = clusterID
	return head
}
