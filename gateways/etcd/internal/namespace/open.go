package namespace

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"time"

	rushkv "github.com/rushkv/rushkv/clients/go"

	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
)

var (
	errForeignHead = errors.New("the namespace was restored or copied; when that is complete, run rushkv-etcd adopt with the flags of this gateway")
	errHeadless    = errors.New("the namespace has records, but no head; complete its restore, or delete all keys with its prefix")
	errVanished    = errors.New("the namespace has disappeared; restore it, or restart the gateway to create an empty one")
)

// prepare makes the head fit to be served in this cluster, and returns it. Its revision is at least the one that was seen, unless that
// is 0, which allows a new namespace.
func prepare(ctx context.Context, records records, clusterID string, seen int64) (layout.Head, error) {
	for {
		found, err := records.read(ctx)
		switch {
		case err == errNoHead && seen == 0:
			err = create(ctx, records, clusterID)
		case err == errNoHead:
			err = errVanished
		case err != nil:
		case found.version != found.Head.Version:
			err = errForeignHead
		case found.Head.ClusterID != clusterID || found.Head.Revision < seen:
			err = stepToJump(ctx, records, found, clusterID, seen)
		case found.version == 1:
			// A restored record has version 1, too. With a second write, no head that is in use can pass for a restored one.
			_, err = records.commit(ctx, found, found.Head, nil)
		default:
			return found.Head, nil
		}
		if err != nil && err != errConflict {
			return layout.Head{}, err
		}
	}
}

func create(ctx context.Context, records records, clusterID string) error {
	bytes, err := records.countBytes(ctx, layout.Head{}, 0)
	if err != nil {
		return err
	}
	if bytes == 0 {
		_, err := records.commit(ctx, reading{}, layout.NewHead(clusterID), nil)
		if err == nil {
			slog.Warn("created an empty namespace", "prefix", records.prefix)
		}
		return err
	}
	// Another gateway may have created the namespace since the head was read.
	if _, err := records.read(ctx); err != errNoHead {
		return err
	}
	return errHeadless
}

// stepToJump finishes a deletion before it jumps, because the jump would make the tombstones so far visible.
func stepToJump(ctx context.Context, records records, base reading, clusterID string, seen int64) error {
	if base.Head.Deletion != nil {
		return finishDeletion(ctx, records, base)
	}
	jumped, err := records.commit(ctx, base, mvcc.Jump(base.Head, clusterID, seen, time.Now()), nil)
	if err == nil {
		const text = "revisions have jumped after a restore or an adoption; all earlier ones are compacted"
		slog.Warn(text, "from", base.Head.Revision, "to", jumped.Head.Revision)
	}
	return err
}

func finishDeletion(ctx context.Context, records records, base reading) (err error) {
	store := unchangedStore{ctx: ctx, records: records, base: func() (reading, error) { return base, nil }}
	base.Index, err = mvcc.LoadIndex(store)
	for err == nil && base.Head.Deletion != nil && base.etag != "" {
		batch := mvcc.NewBatch(store, base.Snapshot, math.MaxInt64)
		if err = batch.ContinueDeletion(); err == nil {
			base, err = records.commit(ctx, base, batch.Head(), batch.Writes())
			base.Index = batch.Index(base.Head)
		}
	}
	return err
}

// Adopt checks the records of a namespace that was restored or copied, and makes it jump, at least above a revision that was seen. It
// returns the new revision.
func Adopt(ctx context.Context, client *rushkv.Client, name string, seen int64) (int64, error) {
	clusterID, err := client.ClusterID(ctx)
	if err != nil {
		return 0, err
	}
	ctx = rushkv.WithClusterID(ctx, clusterID)
	records := records{client, layout.Prefix(name)}
	found, err := records.read(ctx)
	if err == errNoHead {
		return 0, fmt.Errorf("%w; check its name, and restore all keys with the prefix %s", err, records.prefix)
	} else if err != nil {
		return 0, err
	}

	bytes, err := records.countBytes(ctx, found.Head, math.MaxInt64)
	if err != nil {
		return 0, err
	}
	errInUse := errors.New("the namespace has changed during the check; stop its gateways, and try again")
	if after, err := records.read(ctx); err != nil {
		return 0, err
	} else if after.etag != found.etag {
		return 0, errInUse
	}
	if bytes != found.Head.Bytes {
		const layout = "the records have %d bytes, but should have %d; delete all keys with the prefix %s, and restore it again"
		return 0, fmt.Errorf(layout, bytes, found.Head.Bytes, records.prefix)
	}

	// Without a cluster, the head makes the next gateway jump if this process fails to.
	head := found.Head
	head.ClusterID = ""
	if _, err := records.commit(ctx, found, head, nil); err == errConflict {
		return 0, errInUse
	} else if err != nil {
		return 0, err
	}
	head, err = prepare(ctx, records, clusterID, max(seen, 1))
	return head.Revision, err
}
