package rushkv

import (
	"strings"

	"github.com/rushkv/rushkv/clients/go/internal/transport"
)

// Nodes check all limits. The client checks those that a node could not report, and those that must stop a batch as a whole.
const (
	maxKeyBytes     = 4 << 10
	maxValueBytes   = 1 << 20
	maxMessageBytes = 3 << 20
	maxBatchSize    = 4096
	maxBatchTouches = 16
	maxTxnItems     = 1024
	maxTxnReads     = 4096
)

func checkSize(subject string, size, limit int, unit string) error {
	if size > limit {
		return newError(ErrInvalidArgument, transport.TooLarge, "%s %d %s; the limit is %d", subject, size, unit, limit)
	}
	return nil
}

func checkKey(key string) error {
	if key == "" {
		return invalid("the key is empty; a key has at least 1 byte")
	}
	return checkSize("the key is", len(key), maxKeyBytes, "bytes")
}

func checkValue(value string) error {
	return checkSize("the value is", len(value), maxValueBytes, "bytes")
}

func checkETag(etag string) error {
	if len(etag) != 16 || strings.Trim(etag, "0123456789abcdefABCDEF") != "" {
		return invalid("%.64q is not an ETag; use the 16 hexadecimal digits that a read or a write has returned", etag)
	}
	return nil
}
