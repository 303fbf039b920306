package rushkv

import (
	"cmp"
	"context"
	"iter"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
	v1 "github.com/rushkv/rushkv/clients/go/rushkvv1"
)

// maxUnread is how long the stream of a scan or a watch stays open while the application reads nothing. Unread messages
// take memory in the client and in the node.
const maxUnread = 200 * time.Millisecond

const (
	// firstPageRecords is the limit for the page that is requested through a pipeline. A node reads these without a thread.
	firstPageRecords = 256
	// maxFirstPageTime limits that attempt. It also takes at most a quarter of the timeout.
	maxFirstPageTime = time.Second
)

// Scan iterates over the records of a range, in the order of their keys. If it fails, the last element has the error. The
// options are [WithLimit], [WithKeysOnly], [WithReverse] and [WithStale].
//
// If a node fails, the scan continues on another. Unlike [Snapshot.Scan], it may or may not show the writes that happen
// meanwhile. The context limits the whole scan, and [Config.Timeout] each wait for records; if a node hangs, the
// others get that time again. The body of the loop can take as long as it likes.
//
// A stale scan returns the records of all partitions that it can read, and then an error that names the others.
func (c *Client) Scan(ctx context.Context, keys Keys, opts ...ScanOption) iter.Seq2[Record, error] {
	o, err := collect("Scan", opts)
	return c.scan(ctx, keys, o, cmp.Or(err, keys.check()))
}

// scan yields only invalidity, unless that is nil.
func (c *Client) scan(ctx context.Context, keys Keys, o options, invalidity error) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		err := invalidity
		if err == nil {
			err = c.newScan(ctx, keys, o).run(func(record Record) bool { return yield(record, nil) })
		}
		if err != nil {
			yield(Record{}, err)
		}
	}
}

type scan struct {
	client *Client
	ctx    context.Context
	// request continues after the last page.
	request *v1.ScanRequest
	// remaining is the number of records up to the limit.
	remaining int
	// streamLimit is the number of records to request in each stream. It is low if the application is slow, because the node
	// would otherwise send several pages, of which only the first is used.
	streamLimit int

	// stream is nil between two streams.
	stream *transport.Stream
	// hasDelivered says whether a message has arrived on the stream.
	hasDelivered bool
	// hasAlternative says whether another node was healthy when the last stream ended.
	hasAlternative bool
}

func (c *Client) newScan(ctx context.Context, keys Keys, o options) *scan {
	if len(keys.end) > maxKeyBytes {
		// A scan does not accept the successor of the longest key. No key is between that and this end.
		keys.end = Prefix(keys.end[:maxKeyBytes]).end
	}
	request := &v1.ScanRequest{
		Start:       []byte(keys.start),
		End:         []byte(keys.end),
		KeysOnly:    o.has(ofKeysOnly),
		Reverse:     o.has(ofReverse),
		Consistency: o.consistency(),
		Snapshot:    o.snapshot,
	}
	if o.has(ofStale) {
		// This leaves time to learn which partitions have not responded.
		request.MessageTimeoutMs = uint32(min(c.timeout.Milliseconds()/4*3, math.MaxUint32))
	}
	return &scan{client: c, ctx: ctx, request: request, remaining: cmp.Or(o.limit, math.MaxInt), streamLimit: math.MaxInt}
}

func (s *scan) run(yield func(Record) bool) error {
	defer s.closeStream()
	for {
		page, err := observe(s.ctx, s.client, Call{Operation: "scan"}, func(*Client) (*v1.ScanResponse, error) {
			page, failure := s.nextPage()
			return page, publicError(failure)
		})
		if err != nil {
			return err
		}
		records := page.Records[:min(len(page.Records), s.remaining)]
		if !s.deliver(records, yield) {
			return nil
		}
		s.remaining -= len(records)
		if s.request.PageToken = page.PageToken; len(page.PageToken) == 0 || s.remaining == 0 {
			break
		}
	}
	if skipped := s.request.SkipPartitions; len(skipped) > 0 {
		return newError(ErrUnavailable, transport.Unavailable, "the scan is incomplete: no replica of the partitions %v can be read", skipped)
	}
	return nil
}

// deliver passes on a page, and closes the stream if that takes long. It returns false if the application wants no more.
func (s *scan) deliver(records []*v1.Record, yield func(Record) bool) bool {
	var unread *time.Timer
	if s.stream != nil {
		unread = time.AfterFunc(maxUnread, s.stream.Close)
		defer unread.Stop()
	}
	for _, record := range records {
		if !yield(recordOf(record)) {
			return false
		}
	}
	if unread != nil && !unread.Stop() {
		s.closeStream()
		s.streamLimit = max(len(records), 1)
	} else if s.streamLimit < math.MaxInt/2 {
		// The pause may have been a single one.
		s.streamLimit *= 2
	}
	return true
}

func (s *scan) closeStream() {
	if s.stream != nil {
		s.stream.Close()
		s.stream = nil
	}
}

// tryFirstPage saves the stream of a short scan. It returns nil if the page needs one.
func (s *scan) tryFirstPage() *v1.ScanResponse {
	r := s.request
	if len(r.PageToken) > 0 || r.Snapshot != "" || r.Consistency == v1.Consistency_CONSISTENCY_STALE {
		return nil
	}
	limit := uint64(min(s.remaining, firstPageRecords))
	first := &v1.ScanRequest{Start: r.Start, End: r.End, Limit: limit, KeysOnly: r.KeysOnly, Reverse: r.Reverse}
	return s.client.pool.TryFirstPage(s.ctx, min(s.client.timeout/4, maxFirstPageTime), first)
}

// nextPage receives a page, on new streams if necessary.
func (s *scan) nextPage() (*v1.ScanResponse, *transport.Error) {
	deadline := time.Now().Add(s.client.timeout)
	if page := s.tryFirstPage(); page != nil {
		return page, nil
	}
	pauses := transport.NewRetryBackoff()
	// Each node that can't read all partitions reports the missing ones.
	var fewestMissing []uint32
	reports := 0
	hasLeftSilentNode := false
	for {
		waitingSince := time.Now()
		page, err := s.receive(deadline)
		if page != nil || err != nil && !transport.IsTemporary(err.Reason) {
			return page, err
		}
		if err == nil {
			continue
		}
		missing := s.newMissingPartitions(err)
		// A node that hangs looks like a slow page, until the timeout or a ping ends the wait.
		wasSilent := missing == nil && err.Cause == nil && time.Since(waitingSince) >= s.client.timeout/2
		if wasSilent && !hasLeftSilentNode && s.hasAlternative {
			hasLeftSilentNode = true
			deadline = time.Now().Add(s.client.timeout)
		}
		if missing != nil {
			reports++
			if fewestMissing == nil || len(missing) < len(fewestMissing) {
				fewestMissing = missing
			}
		}
		isLate := err.Cause == context.DeadlineExceeded && s.ctx.Err() == nil
		if fewestMissing != nil && (isLate || reports >= s.client.pool.Size()) {
			s.request.SkipPartitions = append(s.request.SkipPartitions, fewestMissing...)
			return s.nextPage()
		}
		if err.Cause != nil {
			return nil, err
		}
		// At the deadline, the next attempt to open a stream reports it.
		transport.Sleep(s.ctx, min(pauses.NextBackOff(), time.Until(deadline)))
	}
}

// receive returns neither a page nor an error if the stream has ended before the range.
func (s *scan) receive(deadline time.Time) (*v1.ScanResponse, *transport.Error) {
	if s.stream == nil {
		request := proto.CloneOf(s.request)
		if limit := min(s.remaining, s.streamLimit); limit < math.MaxInt/2 {
			request.Limit = uint64(limit)
		}
		var err *transport.Error
		if s.stream, err = s.client.pool.Open(s.ctx, deadline, v1.Kv_Scan_FullMethodName, request); err != nil {
			return nil, err
		}
		s.hasDelivered = false
	}
	page := &v1.ScanResponse{}
	ok, err := s.stream.Receive(page, time.Until(deadline))
	// A stream without any message means that the rest of the range is empty.
	if ok || err == nil && !s.hasDelivered {
		s.hasDelivered = true
		return page, nil
	}
	s.hasAlternative = s.stream.HasAlternative()
	s.closeStream()
	return nil, err
}

// newMissingPartitions returns the partitions that an error names, except for those that the scan already skips.
func (s *scan) newMissingPartitions(err *transport.Error) []uint32 {
	var missing []uint32
	for text := range strings.SplitSeq(err.Metadata["missing_partitions"], ",") {
		if number, err := strconv.ParseUint(text, 10, 32); err == nil && !slices.Contains(s.request.SkipPartitions, uint32(number)) {
			missing = append(missing, uint32(number))
		}
	}
	return missing
}
