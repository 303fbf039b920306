package layout

import (
	"encoding/json"
	"fmt"
)

// Current is the number of the layout that this package defines. The first one is the same without packs and runs, so its migration only
// raises the number. Until then, gateways that know no other can serve beside this one.
const Current = 2

// Head is the record that each commit writes, on the condition that it is unchanged.
type Head struct {
	Layout int `json:"layout"`
	// Revision is the newest one. Entries of the next revision can exist during a deletion, and are invisible.
	Revision int64 `json:"revision"`
	// Compacted is the oldest revision that a request may name. As in etcd, it is -1 before the first compaction.
	Compacted int64 `json:"compacted"`
	// Swept is the position from which the log is complete. It stops before the changes of Compacted, because a watch can start there.
	Swept Position `json:"swept"`
	// Freed is the position before which changes have lost the values that they replaced. It stops after the changes of Compacted.
	Freed Position `json:"freed"`
	// Bytes is the size of all [Counted] records.
	Bytes int64 `json:"bytes"`
	// Remnants is the part of Bytes for the deletions between Swept and Freed. No compaction can remove them before the next revision.
	Remnants int64 `json:"remnants"`

	// ClusterID differs from the id of RushKV's cluster after a restore or a recovery.
	ClusterID string `json:"cluster_id"`
	// Version differs from the version of the head's record if something else than a gateway has written that.
	Version uint64 `json:"version"`
	// Epoch is the revision of the last jump, or 0.
	Epoch int64 `json:"epoch"`
	// Lead is how far a jump had to go beyond the clock. All later ones keep that distance.
	Lead int64 `json:"lead,omitempty"`

	Deletion *Deletion `json:"deletion,omitempty"`
}

// Deletion is one that takes several commits. It is replaced, and never modified.
type Deletion struct {
	// Start is the first key that is left.
	Start []byte `json:"start"`
	// End is empty if the range has no end.
	End []byte `json:"end,omitempty"`
	// Lease is set if the keys are those of a lease, instead of a range.
	Lease int64 `json:"lease,omitempty"`
	// Done is the number of tombstones so far.
	Done uint32 `json:"done"`
}

// NewHead returns the head of an empty namespace.
func NewHead(clusterID string) Head {
	return Head{Layout: Current, Revision: 1, Compacted: -1, ClusterID: clusterID}
}

// LogEnd returns the position after all changes, including those of the deletion.
func (h Head) LogEnd() Position {
	end := StartOf(h.Revision + 1)
	if h.Deletion != nil {
		end.Index = h.Deletion.Done
	}
	return end
}

// UsedBytes returns the size to which the quota applies. With the remnants, a namespace without any key could stay full.
func (h Head) UsedBytes() int64 {
	return h.Bytes - h.Remnants
}

// Encode returns JSON, so that operators can read the head with rushkv-cli.
func (h Head) Encode() []byte {
	// No field has a type that can fail.
	data, _ := json.Marshal(h)
	return data
}

// DecodeHead refuses the layouts of later releases.
func DecodeHead(data []byte) (Head, error) {
	var head Head
	if err := json.Unmarshal(data, &head); err != nil {
		return Head{}, fmt.Errorf("the head is malformed: %w", err)
	}
	if head.Layout < 1 || head.Layout > Current {
		return Head{}, fmt.Errorf("the namespace has layout %d, but this program knows only up to %d; upgrade it", head.Layout, Current)
	}
	return head, nil
}
