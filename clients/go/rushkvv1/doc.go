// Package rushkvv1 contains the generated messages and services of the gRPC API rushkv.v1.
//
// Import it instead of generating your own: a program with two copies panics when it starts. For reading and writing
// keys, use the package rushkv, which also retries safely.
package rushkvv1
