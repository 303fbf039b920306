package config

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/rushkv/rushkv/clients/go/input"
)

// value is a flag with a parser of its own. Where etcd's flags accept a text, their parser comes first, so that it keeps its meaning.
type value[T any] struct {
	target *T
	// kind is a type of pflag, which prints no default that is the zero of this type.
	kind  string
	parse func(string) (T, error)
}

func (v value[T]) Set(text string) (err error) {
	*v.target, err = v.parse(text)
	return err
}

func (v value[T]) String() string {
	if list, isList := any(*v.target).([]string); isList {
		return strings.Join(list, ",")
	}
	return fmt.Sprint(*v.target)
}

func (v value[T]) Type() string {
	return v.kind
}

func wordValue(target *string) pflag.Value {
	return value[string]{target, "string", func(text string) (string, error) { return strings.TrimSpace(text), nil }}
}

func pathValue(target *string) pflag.Value {
	return value[string]{target, "string", func(text string) (string, error) { return text, input.CheckPath(text) }}
}

func timeValue(target *time.Duration) pflag.Value {
	return value[time.Duration]{target, "duration", func(text string) (time.Duration, error) { return parseTimeOfEtcd(text, time.Second) }}
}

func parseTimeOfEtcd(text string, plain time.Duration) (time.Duration, error) {
	if length, err := time.ParseDuration(text); err == nil {
		return length, nil
	}
	return parseTime(text, plain)
}

func sizeValue(target *int64) pflag.Value {
	return value[int64]{target, "size", func(text string) (int64, error) {
		if bytes, err := strconv.ParseInt(strings.TrimSpace(text), 0, 64); err == nil {
			return bytes, nil
		}
		return parseSize(text)
	}}
}

// urlsValue replaces the default with its first text, and appends further ones.
func urlsValue(target *[]string) pflag.Value {
	var urls []string
	return value[[]string]{target, "URLs", func(text string) ([]string, error) {
		for url := range strings.SplitSeq(text, ",") {
			url = strings.TrimSpace(url)
			if scheme, rest, ok := strings.Cut(url, "://"); ok {
				url = strings.ToLower(scheme) + "://" + rest
			}
			if url != "" {
				urls = append(urls, url)
			}
		}
		return urls, nil
	}}
}

func defineSwitch(flags *pflag.FlagSet, target *bool, name, usage string) {
	parse := func(text string) (bool, error) {
		if isOn, err := strconv.ParseBool(text); err == nil {
			return isOn, nil
		}
		return parseSwitch(text)
	}
	flags.VarPF(value[bool]{target, "bool", parse}, name, "", usage).NoOptDefVal = "true"
}
