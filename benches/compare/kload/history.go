package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const shareFetchKey = 78

// A delivery is a line of the history that tests/chaos/queues/history.py describes.
type delivery struct {
	Protocol  string  `json:"protocol"`
	Worker    int     `json:"worker"`
	Offset    int64   `json:"offset"`
	Asked     float64 `json:"asked"`
	Received  float64 `json:"received"`
	Finished  float64 `json:"finished"`
	Action    string  `json:"action"`
	Confirmed float64 `json:"confirmed,omitzero"`
}

func seconds(moment time.Time) float64 { return float64(moment.UnixMicro()) / 1e6 }

// lastFetch has the start of the last fetch that got a response. A strict consumer runs one at a time.
type lastFetch struct{ atomic.Pointer[time.Time] }

func (l *lastFetch) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	if key == shareFetchKey && e2e.Err() == nil {
		l.Store(new(time.Now().Add(-e2e.DurationE2E())))
	}
}

// record is a worker that settles each record before it polls again, and prints its deliveries.
func (q *queue) record(ctx context.Context, worker int, _ context.CancelCauseFunc) error {
	var fetch lastFetch
	var outcome atomic.Pointer[kgo.ShareAckResults]
	client, err := q.consumer(true, kgo.WithHooks(&fetch), kgo.FetchMaxWait(time.Second),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { outcome.Store(&results) }))
	if err != nil {
		return err
	}
	defer client.Close()
	output := json.NewEncoder(os.Stdout)
	for ctx.Err() == nil {
		fetches := client.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print("poll: ", err) })
		for _, record := range fetches.Records() {
			d := delivery{Protocol: "kafka", Worker: worker, Offset: record.Offset, Asked: seconds(*fetch.Load())}
			status, err := d.process(record)
			if err := errors.Join(err, output.Encode(d)); err != nil {
				return err
			}
			outcome.Store(nil)
			record.Ack(status)
			if err := client.FlushAcks(ctx); err != nil {
				return err
			}
			if results := outcome.Load(); results != nil && len(*results) > 0 {
				if results.Ok() {
					d.Confirmed = seconds(time.Now())
				}
				// The client may have sent an earlier copy, so no error proves that the settlement had no effect.
				if err := results.Error(); err != nil {
					log.Print("settle: ", err)
				}
			}
			if err := output.Encode(d); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

// process takes the time that the record names, and chooses its settlement.
func (d *delivery) process(record *kgo.Record) (status kgo.AckStatus, err error) {
	var millis time.Duration
	var order string
	d.Received = seconds(time.Now())
	if _, err := fmt.Sscan(string(record.Value), &millis, &order); err != nil {
		return 0, fmt.Errorf("a record without instructions: %w", err)
	}
	time.Sleep(millis * time.Millisecond)
	d.Finished = seconds(time.Now())
	switch {
	case order == "reject":
		d.Action, status = "reject", kgo.AckReject
	case order == "retry" && record.DeliveryCount() == 1:
		d.Action, status = "nack", kgo.AckRelease
	default:
		d.Action, status = "ack", kgo.AckAccept
	}
	return status, nil
}
