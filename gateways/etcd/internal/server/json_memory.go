package server

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/rushkv/rushkv/gateways/etcd/internal/budget"
)

// How many times its own size a body can take once it is decoded, and a message while it is sent as JSON.
const (
	decodedFactor = 32
	encodedFactor = 4
)

// meterJSON counts the memory of a request in JSON, and of each of its responses. A client that stalls loses its connection.
func (g *gateway) meterJSON(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		meter := g.config.Budget.Meter(freeBytes)
		defer meter.Release()
		control := http.NewResponseController(w)

		// Deadlines only fail on a connection that is closed. Over HTTP/1, even a stream sends all its requests first.
		_ = control.SetReadDeadline(time.Now().Add(stallTimeout))
		body, err := io.ReadAll(meteredReader{r.Body, meter})
		if errors.Is(err, budget.ErrBusy) {
			http.Error(w, rpctypes.ErrTooManyRequests.Error(), http.StatusTooManyRequests)
			return
		} else if err != nil {
			http.Error(w, "rushkv-etcd: can't read the request: "+err.Error(), http.StatusBadRequest)
			return
		}
		_ = control.SetReadDeadline(time.Time{})
		r.Body = io.NopCloser(bytes.NewReader(body))
		next.ServeHTTP(meteredWriter{w, meter}, r)
	})
}

type meteredReader struct {
	io.Reader
	meter *budget.Meter
}

func (r meteredReader) Read(into []byte) (int, error) {
	count, err := r.Reader.Read(into)
	if err := r.meter.Reserve(decodedFactor * count); err != nil {
		return 0, err
	}
	return count, err
}

type meteredWriter struct {
	http.ResponseWriter
	meter *budget.Meter
}

// reserveResponse runs before each response is encoded.
func reserveResponse(_ context.Context, w http.ResponseWriter, response proto.Message) error {
	metered, isMetered := w.(meteredWriter)
	if !isMetered {
		return nil
	}
	if err := metered.meter.Reserve(encodedFactor * proto.Size(response)); err != nil {
		// The request may have been a write, so the error must not say that it was refused.
		return status.Error(codes.Unavailable, "rushkv-etcd: the request was carried out, but there is no memory for its response in JSON")
	}
	return nil
}

func (w meteredWriter) Write(data []byte) (int, error) {
	defer w.meter.Release()
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(stallTimeout))
	return w.ResponseWriter.Write(data)
}

// Unwrap lets streams flush.
func (w meteredWriter) Unwrap() http.ResponseWriter {
	return w.ResponseWriter
}
