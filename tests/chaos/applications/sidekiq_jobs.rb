# Sidekiq reads its address from REDIS_URL. Usage: sidekiq -r ./sidekiq_jobs.rb, or ruby sidekiq_jobs.rb COUNT
require "sidekiq"
require "sidekiq/api"

class CountVisit
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  # The first attempt at page 0 fails, so that the job passes through the retry set.
  def perform(page)
    raise "first attempt" if page.zero? && Sidekiq.redis { |redis| redis.incr("sidekiq-attempts") } == 1

    Sidekiq.redis { |redis| redis.hincrby("sidekiq-visits", page, 1) }
  end
end

if $PROGRAM_NAME == __FILE__
  sleep 0.2 until Sidekiq::ProcessSet.new.size == 2
  CountVisit.perform_async(0)
  CountVisit.perform_in(1, 1)
  Sidekiq::Client.push_bulk("class" => CountVisit, "args" => (2...Integer(ARGV[0])).map { |page| [page] })
  sleep 0.2 until Sidekiq::Stats.new.processed > Integer(ARGV[0])
  stats = Sidekiq::Stats.new
  puts JSON.generate(failed: stats.failed, left: stats.enqueued + stats.scheduled_size + stats.retry_size)
end
