// Package input reads files, paths and variables as people save and type them. It is for settings, never for keys or values.
//
// It is exported for the other programs of RushKV, and can change in any release.
package input

import (
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	encodings "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// fileBytesMax ends the reading of a device. The largest real file is a bundle of public CAs, with about 250 KB.
const fileBytesMax = 16 << 20

// quotes includes those that word processors insert.
const quotes = "\"'`“”‘’"

// ReadFile returns the text in a file or a pipe as UTF-8. A byte order mark selects UTF-8 or UTF-16, and is left out. The path
// must pass [CheckPath]. Each error names it.
func ReadFile(path string) ([]byte, error) {
	if err := CheckPath(path); err != nil {
		return nil, err
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(transform.NewReader(file, encodings.BOMOverride(transform.Nop)), fileBytesMax+1))
	if len(text) > fileBytesMax {
		return nil, fmt.Errorf("%s has more than %d MiB of text; check the path", path, fileBytesMax>>20)
	}
	return text, err
}

// CheckPath refuses a path with characters that an editor or a missing shell has left in it. It does not remove them, because
// the path without them is another file.
func CheckPath(path string) error {
	first, _ := utf8.DecodeRuneInString(path)
	last, _ := utf8.DecodeLastRuneInString(path)
	var problem string
	switch {
	case strings.Contains(path, "\r"):
		problem = "contains a carriage return; save the file that sets it with Unix line endings"
	case strings.ContainsFunc(path, unicode.IsControl):
		problem = "contains a control character; remove it"
	case unicode.IsSpace(first) || unicode.IsSpace(last):
		problem = "starts or ends with white space; remove it"
	case strings.ContainsRune(quotes, first) || strings.ContainsRune(quotes, last):
		problem = "starts or ends with a quote; remove it"
	case first == '~' || first == '$':
		problem = fmt.Sprintf("starts with %c, which only a shell expands; use the full path", first)
	default:
		return nil
	}
	return fmt.Errorf("the path %q %s", path, problem)
}

// Variable returns a variable of the environment without the white space around it. So a blank one counts as unset.
func Variable(name string) string {
	return strings.TrimSpace(os.Getenv(name))
}

// PathVariable is like [Variable], but leaves a path as it is, for [CheckPath] to judge.
func PathVariable(name string) string {
	if Variable(name) == "" {
		return ""
	}
	return os.Getenv(name)
}

// Printable escapes all that a terminal would not show as text, including line breaks.
func Printable(text string) string {
	var shown strings.Builder
	for _, character := range text {
		if unicode.IsGraphic(character) {
			shown.WriteRune(character)
		} else {
			shown.WriteString(strings.Trim(strconv.QuoteRune(character), "'"))
		}
	}
	return shown.String()
}
