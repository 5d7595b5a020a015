package main

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// transact commits records that go to the partitions in turn. Its latency lasts from the beginning to the commit.
func (p *producer) transact(ctx context.Context, records int, measured bool) {
	began := time.Now()
	if err := p.client.BeginTransaction(); err != nil {
		p.fail(err)
		return
	}
	for n := range records {
		p.send(ctx, n/p.partitions%p.topics, n%p.partitions, began, false)
	}
	p.flush(ctx)
	if err := p.client.EndTransaction(ctx, kgo.TryCommit); err != nil {
		p.fail(err)
	} else if measured {
		p.latencies = append(p.latencies, time.Since(began).Seconds()*1e3)
	}
}

func (o options) isolation() kgo.IsolationLevel {
	if o.transaction > 0 {
		return kgo.ReadCommitted()
	}
	return kgo.ReadUncommitted()
}
