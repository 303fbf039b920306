package layout

import (
	"cmp"
	"encoding/binary"
	"errors"
)

// ErrMalformed means that a gateway has not written a record.
var ErrMalformed = errors.New("a record is malformed")

const positionBytes = 12

// Position identifies a change. Indexes count the changes of one revision, from 0.
type Position struct {
	Revision int64  `json:"revision"`
	Index    uint32 `json:"index"`
}

// StartOf returns the position of the first change in a revision.
func StartOf(revision int64) Position {
	return Position{Revision: revision}
}

// Compare orders positions like [cmp.Compare].
func (p Position) Compare(other Position) int {
	return cmp.Or(cmp.Compare(p.Revision, other.Revision), cmp.Compare(p.Index, other.Index))
}

// Next returns the lowest position after this one.
func (p Position) Next() Position {
	return Position{p.Revision, p.Index + 1}
}

func (p Position) appendTo(data []byte) []byte {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(data, uint64(p.Revision)), p.Index)
}

// Entry is the state of a key after one change, without the value. A tombstone only has a position, and the zero value stands for a key
// that has no entry.
type Entry struct {
	Position
	CreateRevision int64
	Version        int64
	Lease          int64
	ValueBytes     int
}

// Exists reports whether the key has a value.
func (e Entry) Exists() bool {
	return e.Version > 0
}

// Encode returns bytes that sort by the position.
func (e Entry) Encode() []byte {
	return e.appendEncoded(make([]byte, 0, 32))
}

func (e Entry) appendEncoded(data []byte) []byte {
	data = e.appendTo(data)
	for _, field := range []int64{e.CreateRevision, e.Version, e.Lease, int64(e.ValueBytes)} {
		data = binary.AppendVarint(data, field)
	}
	return data
}

// DecodeEntry reads the entry at the start of data.
func DecodeEntry(data []byte) (Entry, error) {
	entry, _, err := cutEntry(data)
	return entry, err
}

func cutEntry(data []byte) (entry Entry, rest []byte, err error) {
	if len(data) < positionBytes {
		return Entry{}, nil, ErrMalformed
	}
	entry.Revision = int64(binary.BigEndian.Uint64(data))
	entry.Index = binary.BigEndian.Uint32(data[8:])
	rest = data[positionBytes:]

	var valueBytes int64
	for _, field := range []*int64{&entry.CreateRevision, &entry.Version, &entry.Lease, &valueBytes} {
		value, length := binary.Varint(rest)
		if length <= 0 {
			return Entry{}, nil, ErrMalformed
		}
		*field = value
		rest = rest[length:]
	}
	if valueBytes < 0 || valueBytes > 2*PartBytes {
		return Entry{}, nil, ErrMalformed
	}
	entry.ValueBytes = int(valueBytes)
	return entry, rest, nil
}

// Change is what the log has for each write of a key.
type Change struct {
	Key string
	Entry
	// Replaced is the zero value if the key did not exist before.
	Replaced Entry
	// These are not encoded. They are set by [DecodePack] and [DecodeRun].
	IsPacked, EndsRecord bool
}

// Encode returns the value of the record.
func (c Change) Encode() []byte {
	return append(c.Replaced.appendEncoded(c.Entry.appendEncoded(make([]byte, 0, 64+len(c.Key)))), c.Key...)
}

// DecodeChange is the inverse of [Change.Encode].
func DecodeChange(data []byte) (Change, error) {
	entry, data, err := cutEntry(data)
	if err != nil {
		return Change{}, err
	}
	replaced, key, err := cutEntry(data)
	return Change{Key: string(key), Entry: entry, Replaced: replaced}, err
}
