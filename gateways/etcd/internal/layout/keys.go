// Package layout defines the records of a namespace: their keys after its prefix, and their values.
//
//	h                      the head
//	k KEY                  the newest entry of a key, which may be a tombstone
//	v LENGTH KEY ENTRY N   part N of the value of an entry; it never changes
//	r POSITION             a change, or a run of changes, for watches and sweeps
//	d POSITION             a pack, which stands for the records of many deleted keys
//	l LEASE                the granted time to live
//	a LEASE KEY            an attachment
//	t LEASE                the timer of a lease
//	s                      shows that gateways have served without a gap
//	w VERSION GATEWAY      the ticket of a gateway that waits to write
//	m GATEWAY              a member
//
// The last four have a time to live in RushKV, and don't count as bytes of the namespace. Numbers in keys are big-endian.
package layout

import (
	"encoding/binary"
	"time"
)

const (
	// MaxKeyBytes limits the keys of etcd, so that those of RushKV stay below 4 KiB.
	MaxKeyBytes = 2000
	// PartBytes is the largest value of RushKV.
	PartBytes = 1 << 20
)

// The first byte of a record's key.
const (
	HeadKey     = "h"
	Entries     = "k"
	Values      = "v"
	Log         = "r"
	Packs       = "d"
	Leases      = "l"
	Attachments = "a"
	Timers      = "t"
	ServiceKey  = "s"
	Tickets     = "w"
	Members     = "m"
)

// Counted lists the kinds of records that make up [Head.Bytes], in the order of their keys.
var Counted = []string{Attachments, Packs, Entries, Leases, Log, Values}

// MaxPrefixBytes is the length of the prefix with the longest name.
const MaxPrefixBytes = 72

// SizeOf returns what a record adds to [Head.Bytes]. That is at least what a quota of RushKV counts, and the same under any name.
func SizeOf(key string, valueBytes int) int64 {
	return int64(MaxPrefixBytes + len(key) + valueBytes)
}

// Prefix returns what precedes all keys of a namespace. The braces keep them in one partition.
func Prefix(namespace string) string {
	return "etcd/{" + namespace + "}/"
}

// End returns the first key after all that start with prefix, which must start with a kind of record.
func End(prefix string) string {
	last := len(prefix) - 1
	for prefix[last] == 0xff {
		last--
	}
	return prefix[:last] + string([]byte{prefix[last] + 1})
}

func number(value int64) string {
	return string(binary.BigEndian.AppendUint64(nil, uint64(value)))
}

// EntryKey returns the key of the record with the newest entry of a key.
func EntryKey(key string) string {
	return Entries + key
}

// History returns what the values of a key start with. With the length, it is no prefix of another key's history.
func History(key string) string {
	return Values + string(binary.BigEndian.AppendUint16(nil, uint16(len(key)))) + key
}

// HistoryEnd returns the first record after the values of a key up to a revision.
func HistoryEnd(key string, revision int64) string {
	return History(key) + number(revision+1)
}

// Part is a record with some bytes of a value.
type Part struct {
	Key   string
	Bytes int
}

// Parts returns the records of a value. An empty value and a tombstone have one, too, so that a search finds their entry.
func Parts(key string, entry Entry) []Part {
	start := History(key) + string(entry.Encode())
	parts := []Part{{start + "0", min(entry.ValueBytes, PartBytes)}}
	if rest := entry.ValueBytes - PartBytes; rest > 0 {
		parts = append(parts, Part{start + "1", rest})
	}
	return parts
}

// EntryOfPart returns the entry in the key of a part.
func EntryOfPart(key, partKey string) (Entry, error) {
	return DecodeEntry([]byte(partKey[len(History(key)):]))
}

// LogKey returns the key of a change.
func LogKey(at Position) string {
	return Log + string(at.appendTo(nil))
}

// LeaseKey returns the key of a lease.
func LeaseKey(lease int64) string {
	return Leases + number(lease)
}

// TimerKey returns the key that expires when a lease runs out.
func TimerKey(lease int64) string {
	return Timers + number(lease)
}

// LeaseOf returns the id in the key of a lease or a timer.
func LeaseOf(recordKey string) (int64, error) {
	if len(recordKey) != len(LeaseKey(0)) {
		return 0, ErrMalformed
	}
	return int64(binary.BigEndian.Uint64([]byte(recordKey[1:]))), nil
}

// EncodeTTL returns the value of a lease and of its timer.
func EncodeTTL(ttl time.Duration) []byte {
	return []byte(number(int64(ttl / time.Second)))
}

// DecodeTTL is the inverse of [EncodeTTL].
func DecodeTTL(value []byte) (time.Duration, error) {
	if len(value) != 8 {
		return 0, ErrMalformed
	}
	return time.Duration(binary.BigEndian.Uint64(value)) * time.Second, nil
}

// AttachmentKey returns the key of the record that says that a key belongs to a lease.
func AttachmentKey(lease int64, key string) string {
	return Attachments + number(lease) + key
}

// TicketKey sorts tickets by the version that the head had when they were taken.
func TicketKey(headVersion uint64, gateway string) string {
	return Tickets + number(int64(headVersion)) + gateway
}

// MemberKey returns the key under which a gateway announces itself.
func MemberKey(id uint64) string {
	return Members + number(int64(id))
}
