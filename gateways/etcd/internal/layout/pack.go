package layout

import "encoding/binary"

// A pack stands for the three records that each of its deletions would otherwise write: the change, the tombstone as the newest entry,
// and the tombstone in the history. The record of the entry keeps the replaced one. A later put of the key makes up for both tombstones.
//
// [Head.Bytes] counts the records that a pack stands for, so the size of a namespace does not depend on how its keys were deleted.

// A pack is complete once it has reached one of these.
const (
	PackChanges = 1000
	PackBytes   = 64 << 10
)

// PackKey returns the key of the pack that ends with a change. So a scan from any position finds the pack that contains it.
func PackKey(last Position) string {
	return Packs + string(last.appendTo(nil))
}

// AppendToPack adds the deletion that follows the last one of a pack.
func AppendToPack(pack []byte, change Change) []byte {
	return appendEncoded(pack, change.Encode())
}

func appendEncoded(list, change []byte) []byte {
	return append(binary.AppendUvarint(list, uint64(len(change))), change...)
}

// DecodePack returns at least one change.
func DecodePack(pack []byte) ([]Change, error) {
	return decodeList(pack, true)
}

func decodeList(pack []byte, isPacked bool) ([]Change, error) {
	var changes []Change
	for {
		length, start := binary.Uvarint(pack)
		if start <= 0 || length > uint64(len(pack)-start) {
			return nil, ErrMalformed
		}
		change, err := DecodeChange(pack[start:][:length])
		if err != nil {
			return nil, err
		}
		pack = pack[start:][length:]
		change.IsPacked, change.EndsRecord = isPacked, len(pack) == 0
		changes = append(changes, change)
		if change.EndsRecord {
			return changes, nil
		}
	}
}

// LogBytes returns the size of the change's own record.
func (c Change) LogBytes() int64 {
	return SizeOf(LogKey(c.Position), len(c.Encode()))
}

// TombstoneBytes returns the size of the other two records of a deletion.
func (c Change) TombstoneBytes() int64 {
	entryBytes := len(c.Entry.Encode())
	// The key of the part ends with one digit.
	return SizeOf(History(c.Key), entryBytes+1) + SizeOf(EntryKey(c.Key), entryBytes)
}

// ReplacedEntryBytes returns the size of the entry's record before the change.
func (c Change) ReplacedEntryBytes() int64 {
	return SizeOf(EntryKey(c.Key), len(c.Replaced.Encode()))
}

// Tally adds up what [Head.Bytes] should say.
type Tally struct {
	// Swept is that of the head.
	Swept Position
	Bytes int64
	// packed has the last packed deletion of each key.
	packed map[string]Change
}

// Add takes the records of the [Counted] kinds, in the order of their keys.
func (t *Tally) Add(key string, value []byte) error {
	switch key[:1] {
	case Packs:
		return t.addChanges(DecodePack(value))
	case Log:
		return t.addChanges(DecodeRun(value))
	}
	t.Bytes += SizeOf(key, len(value))
	if change, isPacked := t.packed[key]; isPacked && string(value) == string(change.Replaced.Encode()) {
		t.Bytes += change.TombstoneBytes() - change.ReplacedEntryBytes()
	}
	return nil
}

func (t *Tally) addChanges(changes []Change, err error) error {
	if t.packed == nil {
		t.packed = map[string]Change{}
	}
	for _, change := range changes {
		if change.Compare(t.Swept) < 0 {
			continue
		}
		t.Bytes += change.LogBytes()
		if change.IsPacked {
			t.packed[EntryKey(change.Key)] = change
		}
	}
	return err
}
