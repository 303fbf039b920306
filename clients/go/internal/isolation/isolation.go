// Package isolation hides the cluster of the environment from the process that imports it, and from its children. Only
// rushkvtest does.
//
// It is a package of its own in order to run before a global variable of the application can create a client. Go initializes
// the packages whose imports are ready in the order of their paths. So this one must import only os, and sort before transport.
package isolation

import "os"

const (
	// nowhere appears in the error of each call, so it contains the hint.
	nowhere = "unix:/dev/null/rushkvtest/set-RUSHKV_URL-to-the-result-of-Start"
	// marker tells a child process that its variables come from a test.
	marker = "RUSHKVTEST_ISOLATED"
)

func init() {
	if os.Getenv(marker) != "" {
		return
	}
	// A loader of .env files would fill in a variable that is missing.
	variables := map[string]string{"RUSHKV_URL": nowhere, "RUSHKV_SERVER": nowhere, "RUSHKV_TOKEN_FILE": "", "RUSHKV_CA_FILE": "", marker: "1"}
	for name, value := range variables {
		if err := os.Setenv(name, value); err != nil {
			panic(err)
		}
	}
}
