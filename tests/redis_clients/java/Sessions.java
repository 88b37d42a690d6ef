import java.time.Duration;
import java.util.Objects;
import java.util.Set;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.data.redis.config.annotation.web.http.RedisHttpSessionConfiguration;

/** Stores a session and prints its id. After a line of input it goes on with that session. */
public class Sessions {
  public static void main(String[] arguments) throws Exception {
    var server = LettuceConnectionFactory.createRedisConfiguration(arguments[0]);
    try (var context = new AnnotationConfigApplicationContext()) {
      context.registerBean(LettuceConnectionFactory.class, () -> new LettuceConnectionFactory(server));
      // This is what @EnableRedisHttpSession imports.
      context.register(RedisHttpSessionConfiguration.class);
      context.refresh();
      SessionRepository<?> repository = context.getBean(SessionRepository.class);
      use(repository);
    }
  }

  static <S extends Session> void use(SessionRepository<S> repository) throws Exception {
    S session = repository.createSession();
    session.setAttribute("user", "ann");
    session.setAttribute("cart", 3);
    session.setMaxInactiveInterval(Duration.ofHours(1));
    repository.save(session);
    String oldId = session.getId();
    System.out.println(oldId);
    System.in.read();

    session = repository.findById(oldId);
    expect("ann", session.getAttribute("user"));
    session.removeAttribute("cart");
    session.setAttribute("role", "admin");
    String newId = session.changeSessionId();
    repository.save(session);
    expect(null, repository.findById(oldId));
    expect(Set.of("user", "role"), repository.findById(newId).getAttributeNames());
    repository.deleteById(newId);
    expect(null, repository.findById(newId));
  }

  static void expect(Object expected, Object actual) {
    if (!Objects.equals(expected, actual)) throw new AssertionError(actual + " is not " + expected);
  }
}
