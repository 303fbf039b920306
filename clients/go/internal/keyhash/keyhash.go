// Package keyhash maps keys to the hashes that select their partitions.
package keyhash

import (
	"bytes"

	"github.com/sigurn/crc16"
	"github.com/zeebo/xxh3"
)

const (
	slots         = 16384
	bitsBelowSlot = 50
)

var xmodem = crc16.MakeTable(crc16.CRC16_XMODEM)

// Tag returns the text between the first { and the next }, or the whole key if that text is missing or empty.
func Tag(key []byte) []byte {
	_, rest, _ := bytes.Cut(key, []byte("{"))
	if tag, _, found := bytes.Cut(rest, []byte("}")); found && len(tag) > 0 {
		return tag
	}
	return key
}

// Of returns the hash of a key: its Redis Cluster slot in the upper 14 bits, and a finer hash in the others.
func Of(key []byte) uint64 {
	tag := Tag(key)
	slot := uint64(crc16.Checksum(tag, xmodem) % slots)
	return slot<<bitsBelowSlot | xxh3.Hash(tag)>>(64-bitsBelowSlot)
}
