module github.com/rushkv/rushkv/clients/go

go 1.27.0

require (
	github.com/cenkalti/backoff/v7 v7.1.5
	github.com/sigurn/crc16 v0.0.0-20211026045750-20ab5afb07e3
	github.com/zeebo/xxh3 v1.2.1
	golang.org/x/sys v0.51.0
	golang.org/x/text v0.45.0
	google.golang.org/genproto/googleapis/rpc v0.0.0-20261221170044-6871568f69e5
	google.golang.org/grpc v1.86.0
	google.golang.org/protobuf v1.36.12
)

require golang.org/x/net v0.60.0 // indirect
