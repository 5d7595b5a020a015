package main

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// read lets each reader in turn read everything.
func (l *load) read(ctx context.Context, r *report) error {
	if l.readers == 0 {
		return nil
	}
	before, errBefore := usageOf(l.pids)
	start, count := time.Now(), 0.0
	for range l.readers {
		if err := l.readOnce(ctx, func(records int) { count += float64(records) }); err != nil {
			return err
		}
	}
	after, errAfter := usageOf(l.pids)
	if err := cmp.Or(errBefore, errAfter); err != nil {
		return err
	}
	r.ReadRate, r.ReadCPU, r.ReadMiB = count/time.Since(start).Seconds(), (after.micros-before.micros)/count, after.mib
	return nil
}

// readOnce reads from the start with a new consumer, which must get as many records as were acknowledged.
func (l *load) readOnce(ctx context.Context, polled func(records int)) error {
	// A partition whose start is looked up late waits for the running fetch, by default for up to 5 s.
	client, err := l.client(kgo.ConsumeTopics(l.names...), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.FetchMaxWait(100*time.Millisecond), kgo.FetchIsolationLevel(l.isolation()))
	if err != nil {
		return err
	}
	defer client.Close()
	read, wanted := 0, int(l.acknowledged.Load())
	for read < wanted {
		fetches := client.PollFetches(ctx)
		if err := cmp.Or(ctx.Err(), fetches.Err()); err != nil {
			return fmt.Errorf("read %d of %d records: %w", read, wanted, err)
		}
		read += fetches.NumRecords()
		polled(fetches.NumRecords())
	}
	if read > wanted {
		return fmt.Errorf("read %d records, but only %d were acknowledged", read, wanted)
	}
	return nil
}
