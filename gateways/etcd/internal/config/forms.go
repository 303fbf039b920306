package config

import (
	"errors"
	"math/big"
	"regexp"
	"strings"
	"time"
)

// The parsers in this file follow clients/vectors/forms.txt, like all programs of RushKV.

var (
	errTime   = errors.New("use a time such as 30s, 1h30m or 7d")
	errSize   = errors.New("use a number of bytes, or a size such as 8GiB")
	errSwitch = errors.New("use true or false")
)

// term matches a number and its unit at the start of a text.
var term = regexp.MustCompile(`^(\d+\.?\d*|\.\d+)\s*(\pL*)\s*`)

var timeUnits = func() map[string]time.Duration {
	units := map[string]time.Duration{}
	for names, length := range map[string]time.Duration{
		"ns":                                     time.Nanosecond,
		"us µs μs":                               time.Microsecond,
		"ms msec msecs millisecond milliseconds": time.Millisecond,
		"s sec secs second seconds":              time.Second,
		"m min mins minute minutes":              time.Minute,
		"h hr hrs hour hours":                    time.Hour,
		"d day days":                             24 * time.Hour,
		"w week weeks":                           7 * 24 * time.Hour,
	} {
		for name := range strings.FieldsSeq(names) {
			units[name] = length
		}
	}
	return units
}()

var sizeUnits = func() map[string]int64 {
	units := map[string]int64{"": 1, "b": 1, "byte": 1, "bytes": 1}
	binary, decimal := int64(1), int64(1)
	for _, prefix := range []string{"k", "m", "g", "t", "p"} {
		binary, decimal = binary*1024, decimal*1000
		units[prefix], units[prefix+"i"], units[prefix+"ib"], units[prefix+"b"] = binary, binary, binary, decimal
	}
	return units
}()

// parseTime gives a number without a unit the length plain.
func parseTime(text string, plain time.Duration) (time.Duration, error) {
	text = strings.TrimSpace(text)
	total := new(big.Rat)
	for rest := text; ; {
		found := term.FindStringSubmatch(rest)
		// An M could mean months.
		if found == nil || found[2] == "M" {
			return 0, errTime
		}
		length, isKnown := timeUnits[strings.ToLower(found[2])]
		if found[1] == text {
			length, isKnown = plain, true
		}
		if !isKnown {
			return 0, errTime
		}
		total.Add(total, product(found[1], int64(length)))
		if rest = rest[len(found[0]):]; rest == "" {
			break
		}
	}
	nanoseconds, ok := roundDown(total, int64(time.Millisecond))
	if !ok {
		return 0, errTime
	}
	return time.Duration(nanoseconds), nil
}

func parseSize(text string) (int64, error) {
	text = strings.TrimSpace(text)
	found := term.FindStringSubmatch(text)
	if found == nil || found[0] != text {
		return 0, errSize
	}
	factor, isKnown := sizeUnits[strings.ToLower(found[2])]
	bytes, ok := roundDown(product(found[1], factor), 1)
	if !isKnown || !ok {
		return 0, errSize
	}
	return bytes, nil
}

func parseSwitch(text string) (bool, error) {
	switch strings.ToLower(strings.TrimSpace(text)) {
	case "true", "on", "yes", "1":
		return true, nil
	case "false", "off", "no", "0":
		return false, nil
	}
	return false, errSwitch
}

// product is exact. The number is one that term has matched.
func product(number string, factor int64) *big.Rat {
	value, ok := new(big.Rat).SetString(number)
	if !ok {
		// Only a number with a million digits gets here, and roundDown refuses this one.
		return big.NewRat(-1, 1)
	}
	return value.Mul(value, big.NewRat(factor, 1))
}

// roundDown fails if the value is too large, or between 0 and least: zero often means "no limit".
func roundDown(value *big.Rat, least int64) (int64, bool) {
	whole := new(big.Int).Quo(value.Num(), value.Denom())
	return whole.Int64(), whole.IsInt64() && (value.Sign() == 0 || whole.Int64() >= least)
}
