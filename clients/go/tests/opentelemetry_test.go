package tests

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	rushkv "github.com/rushkv/rushkv/clients/go"
	"github.com/rushkv/rushkv/clients/go/rushkvtest"
)

// spans returns a hook for Config.OnCall that records each call in OpenTelemetry. Copy it into your program.
func spans(tracer trace.Tracer) func(context.Context, rushkv.Call) func(error) {
	return func(ctx context.Context, call rushkv.Call) func(error) {
		_, span := tracer.Start(ctx, call.Operation, trace.WithSpanKind(trace.SpanKindClient))
		span.SetAttributes(attribute.String("db.system.name", "rushkv"))
		return func(err error) {
			if err != nil && !errors.Is(err, rushkv.ErrNotFound) {
				span.SetStatus(codes.Error, err.Error())
			}
			span.End()
		}
	}
}

func TestOneHookIsEnoughForOpenTelemetry(t *testing.T) {
	recorder := tracetest.NewSpanRecorder()
	tracer := sdk.NewTracerProvider(sdk.WithSpanProcessor(recorder)).Tracer("rushkv")
	kv := must(rushkv.New(rushkv.Config{URL: rushkvtest.Start(t), OnCall: spans(tracer)}))
	defer kv.Close()

	ctx, request := tracer.Start(t.Context(), "request")
	must(kv.Put(ctx, "key", "1"))
	_, err := kv.Put(ctx, "key", "2", rushkv.IfAbsent())
	wantError(t, err, rushkv.ErrConditionFailed)
	_, err = kv.Get(ctx, "missing")
	wantError(t, err, rushkv.ErrNotFound)

	var found []string
	for _, span := range recorder.Ended() {
		found = append(found, fmt.Sprint(span.Name(), " ", span.Status().Code, " ", span.Parent().Equal(request.SpanContext())))
	}
	if want := []string{"put Unset true", "put Error true", "get Unset true"}; !slices.Equal(found, want) {
		t.Fatalf("the spans are %q; want %q", found, want)
	}
}
