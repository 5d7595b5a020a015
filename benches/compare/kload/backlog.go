package main

import (
	"context"
	"errors"
	"flag"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const backlogTimeout = 10 * time.Minute

// runBacklog writes records with distinct keys to a topic that exists.
func runBacklog(arguments []string) error {
	o := options{size: 100}
	flags := flag.NewFlagSet("kload backlog", flag.ExitOnError)
	flags.StringVar(&o.brokers, "b", "", "bootstrap addresses, comma-separated")
	topic := flags.String("topic", "", "a topic of one partition")
	records := flags.Int("records", 1_000_000, "records of 100 bytes")
	batchBytes := flags.Int("batch-bytes", 1_000_000, "the largest batch")
	if err := flags.Parse(arguments); err != nil || o.brokers == "" || *topic == "" {
		return errors.New("-b and -topic are required")
	}
	client, err := o.client(kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.UnknownTopicRetries(-1),
		kgo.ProducerBatchMaxBytes(int32(*batchBytes)), kgo.MaxBufferedRecords(bufferBytes/o.size))
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), backlogTimeout)
	defer cancel()
	ctx, fail := context.WithCancelCause(ctx)
	p := producer{load: &load{options: o, names: []string{*topic}}, client: client, values: o.randomValues(), fail: fail}
	for n := 0; n < *records && ctx.Err() == nil; n++ {
		p.send(ctx, 0, 0, time.Time{}, false)
	}
	p.flush(ctx)
	return context.Cause(ctx)
}
