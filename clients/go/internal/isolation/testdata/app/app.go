// Package app stands for an application that creates its client before any test runs. Go initializes it before rushkvtest.
package app

import rushkv "github.com/rushkv/rushkv/clients/go"

// KV has no URL.
var KV, Err = rushkv.New(rushkv.Config{})
