package main

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

const sampleInterval = 5 * time.Millisecond

// backfillBesideTrickle measures a trickle on idle brokers, and then while one producer fills the topics at full load.
func (l *load) backfillBesideTrickle(ctx context.Context, r *report) error {
	if err := l.trickleAlone(ctx, r); err != nil {
		return err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	p, err := l.newProducer(0, l.randomValues(), fail)
	if err != nil {
		return err
	}
	defer p.client.Close()
	p.reachLeaders(ctx)

	// The records keep the outer context, because the end of this one would fail those in flight.
	running, stop := context.WithCancel(ctx)
	acknowledged := map[time.Time]int{}
	var group sync.WaitGroup
	group.Go(func() {
		for running.Err() == nil {
			p.send(ctx, rand.N(l.topics), rand.N(l.partitions), time.Time{}, false)
		}
		p.flush(ctx)
	})
	group.Go(func() {
		for before := l.acknowledged.Load(); running.Err() == nil; {
			time.Sleep(sampleInterval)
			count := l.acknowledged.Load()
			acknowledged[time.Now()] += int(count - before)
			before = count
		}
	})
	trickle, err := l.runTrickle(ctx, "backfill")
	stop()
	group.Wait()
	if err := cmp.Or(context.Cause(ctx), err); err != nil {
		return fmt.Errorf("backfill: %w", err)
	}
	r.From = trickle.From
	r.TrickleP50Backfill = trickle.P50
	r.TrickleP99Backfill = trickle.P99
	r.Rate, err = l.rateFrom(trickle.From, acknowledged, "backfill")
	return err
}
