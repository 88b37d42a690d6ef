// Command goredis uses go-redis against the URL in its first argument.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

// expect compares by the printed form, so that an error is a result like any other.
func expect(want string, got ...any) {
	if text := fmt.Sprintln(got...); text != want+"\n" {
		log.Panicf("want %s, got %s", want, text)
	}
}

func main() {
	options, err := redis.ParseURL(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	ctx, client := context.Background(), redis.NewClient(options)
	defer client.Close()

	expect("set a 1 ex 3600: OK", client.Set(ctx, "a", 1, time.Hour))
	expect("false", client.SetNX(ctx, "a", 2, time.Hour).Val())
	expect("get b: redis: nil", client.Get(ctx, "b"))

	for _, pipe := range []redis.Pipeliner{client.Pipeline(), client.TxPipeline()} {
		pipe.Set(ctx, "n", 1, 0)
		pipe.Incr(ctx, "n")
		pipe.MGet(ctx, "n", "b")
		results, err := pipe.Exec(ctx)
		expect("[set n 1: OK incr n: 2 mget n b: [2 <nil>]] <nil>", results, err)
	}

	err = client.Watch(ctx, func(tx *redis.Tx) error {
		client.Incr(ctx, "a")
		_, err := tx.TxPipelined(ctx, func(pipe redis.Pipeliner) error {
			return pipe.Set(ctx, "a", "lost", 0).Err()
		})
		return err
	}, "a")
	expect("redis: transaction failed", err)

	// Run sends EVALSHA, and EVAL after NOSCRIPT.
	script := redis.NewScript("return redis.call('incrby', KEYS[1], ARGV[1])")
	for _, want := range []string{"6 <nil>", "10 <nil>"} {
		sum, err := script.Run(ctx, client, []string{"a"}, 4).Int()
		expect(want, sum, err)
	}

	var keys []string
	iterator := client.Scan(ctx, 0, "a*", 0).Iterator()
	for iterator.Next(ctx) {
		keys = append(keys, iterator.Val())
	}
	expect("[a] <nil>", keys, iterator.Err())
}
