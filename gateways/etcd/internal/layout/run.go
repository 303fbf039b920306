package layout

// A run is a record of the log with several changes, under the key of the last one. It saves writes, and nothing else: each change has its
// other records, and counts as if it had its own.

const (
	// runMark starts no single change, because revisions are positive.
	runMark = 0xff
	// RunChanges is low, because a reader of the log can only limit the number of records.
	RunChanges = 8
	// RunBytes keeps a run smaller than a single change with the longest key.
	RunBytes = MaxKeyBytes
)

// EncodeRun takes encoded changes, in their order.
func EncodeRun(changes [][]byte) []byte {
	if len(changes) == 1 {
		return changes[0]
	}
	run := []byte{runMark}
	for _, change := range changes {
		run = appendEncoded(run, change)
	}
	return run
}

// DecodeRun returns the changes of any record of the log.
func DecodeRun(data []byte) ([]Change, error) {
	if len(data) > 0 && data[0] == runMark {
		return decodeList(data[1:], false)
	}
	change, err := DecodeChange(data)
	change.EndsRecord = true
	return []Change{change}, err
}
