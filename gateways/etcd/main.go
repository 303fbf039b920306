// The program rushkv-etcd serves etcd's API from a RushKV cluster. README.md describes its parts.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/pflag"
	etcdversion "go.etcd.io/etcd/api/v3/version"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/input"

	"github.com/rushkv/rushkv/gateways/etcd/internal/config"
	"github.com/rushkv/rushkv/gateways/etcd/internal/layout"
	"github.com/rushkv/rushkv/gateways/etcd/internal/mvcc"
	"github.com/rushkv/rushkv/gateways/etcd/internal/namespace"
)

// version is set by the build.
var version = "development"

const usage = `Serve etcd's API from a RushKV cluster. This is a preview.

Usage:
  rushkv-etcd [FLAGS]          Serve one namespace until SIGTERM
  rushkv-etcd adopt [FLAGS]    Check a namespace that was restored or copied, and continue with revisions that were never used

Examples:
  rushkv-etcd                  Serve localhost:2379 from the node at localhost:8080
  rushkv-etcd --config-file /etc/rushkv-etcd/patroni.toml --namespace patroni

Flags:
%s
Exit codes: 0 done, 1 failed, 78 invalid settings
`

// exitInvalid tells systemd that a restart would not help.
const exitInvalid = 78

// invalidError is one in the settings.
type invalidError struct {
	error
}

func main() {
	err := run(os.Args[1:])
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, "error:", input.Printable(err.Error()))
	if _, isInvalid := errors.AsType[invalidError](err); isInvalid {
		os.Exit(exitInvalid)
	}
	os.Exit(1)
}

func run(args []string) error {
	flags := pflag.NewFlagSet("rushkv-etcd", pflag.ContinueOnError)
	settings := config.Define(flags)
	wantsHelp := flags.BoolP("help", "h", false, "Print this help")
	wantsVersion := flags.Bool("version", false, "Print the version")
	if err := flags.Parse(args); err != nil {
		return invalidError{fmt.Errorf("%w; --help lists all flags", err)}
	}
	command := serve
	switch {
	case *wantsHelp:
		fmt.Printf(usage, flags.FlagUsagesWrapped(130))
		return nil
	case *wantsVersion:
		fmt.Printf("rushkv-etcd %s, with the API of etcd %s\n", version, etcdversion.Version)
		return nil
	case flags.NArg() == 1 && flags.Arg(0) == "adopt":
		command = adopt
	case flags.NArg() > 0:
		return invalidError{fmt.Errorf("unexpected argument %q; --help shows the usage", flags.Arg(flags.NArg()-1))}
	}

	if err := settings.Complete(flags); err != nil {
		return invalidError{err}
	}
	if settings.AboveRevision != 0 && flags.NArg() == 0 {
		return invalidError{errors.New("above-revision is only for adopt; run rushkv-etcd adopt with it, and start the gateway without it")}
	}
	client, err := rushkv.New(rushkv.Config{URL: settings.RushKVURL, TokenFile: settings.RushKVTokenFile})
	if err != nil {
		return invalidError{err}
	}
	defer client.Close()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	err = command(ctx, settings, client)
	// The node would advise widening the rights, although the name of the namespace is the likelier mistake.
	if details, ok := errors.AsType[*rushkv.Error](err); ok && details.Reason == "PERMISSION_DENIED" {
		const text = "the token may not use the namespace %q; check --namespace, and that the user has the rule 'read,write %s*'"
		return fmt.Errorf(text, settings.Namespace, layout.Prefix(settings.Namespace))
	}
	return err
}

func adopt(ctx context.Context, settings *config.Config, client *rushkv.Client) error {
	fmt.Fprintf(os.Stderr, "Checking the records of the namespace %s\n", settings.Namespace)
	revision, err := namespace.Adopt(ctx, client, settings.Namespace, settings.AboveRevision)
	if revision > mvcc.MaxExactRevision {
		fmt.Fprintln(os.Stderr, "warning:", namespace.InexactRevisions)
	}
	if err == nil {
		fmt.Printf("The namespace %s is complete, and continues at revision %d.\n", settings.Namespace, revision)
	}
	return err
}
