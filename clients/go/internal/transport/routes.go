package transport

import (
	"cmp"
	"slices"
	"sort"
	"strconv"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/metadata"
)

// cluster contains what the client knows about the partitions of one cluster. All of it may be outdated: nodes forward
// calls to the real leader, and reject a revision that they can't use.
type cluster struct {
	id string
	// isLeft is closed when the client moves to another cluster.
	isLeft chan struct{}
	// epoch is that of the last topology.
	epoch atomic.Uint64
	// version is the cluster version in the last topology.
	version atomic.Uint32

	// mu orders the changes to partitions.
	mu sync.Mutex
	// partitions is sorted, and has gaps until a topology arrives. It is replaced, and never modified.
	partitions atomic.Pointer[[]*partition]
}

type partition struct {
	firstHash, lastHash uint64
	leader              atomic.Pointer[node]
	revision            atomic.Uint64
	// readers serve linearizable reads without forwarding them, whichever of them leads.
	readers []*node
}

func newCluster(id string) *cluster {
	c := &cluster{id: id, isLeft: make(chan struct{})}
	c.partitions.Store(&[]*partition{})
	return c
}

// partitionOf returns nil if the partition is unknown.
func (c *cluster) partitionOf(hash uint64) *partition {
	all := *c.partitions.Load()
	at := sort.Search(len(all), func(at int) bool { return all[at].lastHash >= hash })
	if at == len(all) || all[at].firstHash > hash {
		return nil
	}
	return all[at]
}

// leaderOf returns nil if the leader is unknown.
func (c *cluster) leaderOf(hash uint64) *node {
	if p := c.partitionOf(hash); p != nil {
		return p.leader.Load()
	}
	return nil
}

func (c *cluster) readersOf(hash uint64) []*node {
	if p := c.partitionOf(hash); p != nil {
		return p.readers
	}
	return nil
}

// readerOf returns the replica that should serve a linearizable read. It returns nil if the leader is unknown, or has to serve all reads.
func (c *cluster) readerOf(hash uint64) *node {
	if p := c.partitionOf(hash); p != nil && len(p.readers) > 0 {
		if leader := p.leader.Load(); leader != nil {
			return idlest(leader, p.readers)
		}
	}
	return nil
}

func (c *cluster) setLeader(hash uint64, leader *node) {
	if p := c.partitionOf(hash); p != nil && p.leader.Load() != leader {
		p.leader.Store(leader)
	}
}

// revisionOf returns 0 if no revision is known.
func (c *cluster) revisionOf(hash uint64) uint64 {
	if p := c.partitionOf(hash); p != nil {
		return p.revision.Load()
	}
	return 0
}

// raiseRevision records a successful write. If two of them race, the lower revision is just as valid.
func (c *cluster) raiseRevision(hash, revision uint64) {
	if p := c.partitionOf(hash); p != nil && p.revision.Load() < revision {
		p.revision.Store(revision)
	}
}

// learnRevision stores the partition and the revision in the metadata of REQUEST_FORGOTTEN.
func (c *cluster) learnRevision(details map[string]string) {
	firstHash, err1 := strconv.ParseUint(details["first_hash"], 10, 64)
	lastHash, err2 := strconv.ParseUint(details["last_hash"], 10, 64)
	revision, err3 := strconv.ParseUint(details["known_revision"], 10, 64)
	if cmp.Or(err1, err2, err3) != nil {
		return
	}
	learned := &partition{firstHash: firstHash, lastHash: lastHash}
	learned.revision.Store(revision)

	c.mu.Lock()
	defer c.mu.Unlock()
	learned.leader.Store(c.leaderOf(firstHash))
	learned.readers = c.readersOf(firstHash)
	overlaps := func(p *partition) bool { return p.firstHash <= lastHash && p.lastHash >= firstHash }
	others := slices.DeleteFunc(slices.Clone(*c.partitions.Load()), overlaps)
	c.store(append(others, learned))
}

// replace stores the partitions of a topology, unless that is outdated. It keeps revisions that are newer.
func (c *cluster) replace(epoch uint64, partitions []*partition) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if epoch < c.epoch.Load() {
		return
	}
	for _, p := range partitions {
		if old := c.partitionOf(p.firstHash); old != nil && old.firstHash == p.firstHash && old.lastHash == p.lastHash {
			p.revision.Store(max(p.revision.Load(), old.revision.Load()))
		}
	}
	c.epoch.Store(epoch)
	c.store(partitions)
}

func (c *cluster) store(partitions []*partition) {
	slices.SortFunc(partitions, func(a, b *partition) int { return cmp.Compare(a.firstHash, b.firstHash) })
	c.partitions.Store(&partitions)
}

// groupByLeader returns the positions of the hashes that have the same leader, in ascending order.
func (c *cluster) groupByLeader(hashes []uint64) map[*node][]int {
	// Equal hashes must stay together, even if their leader changes in the meantime.
	leaders := map[uint64]*node{}
	groups := map[*node][]int{}
	for at, hash := range hashes {
		leader, ok := leaders[hash]
		if !ok {
			leader = c.leaderOf(hash)
			leaders[hash] = leader
		}
		groups[leader] = append(groups[leader], at)
	}
	return groups
}

// hint names the leader to which a node has forwarded a call. The zero value means that it was not forwarded.
type hint struct {
	from   *node
	leader string
	epoch  uint64
}

func hintOfMetadata(from *node, pairs metadata.MD) hint {
	leader, epoch := pairs.Get("rushkv-leader"), pairs.Get("rushkv-epoch")
	if len(leader) == 0 || len(epoch) == 0 {
		return hint{}
	}
	// An invalid epoch becomes 0, which is never newer.
	number, _ := strconv.ParseUint(epoch[0], 10, 64)
	return hint{from: from, leader: leader[0], epoch: number}
}
