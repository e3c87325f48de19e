package tollkeeper.junit;

import java.nio.file.Path;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import org.junit.jupiter.api.extension.AfterAllCallback;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.BeforeEachCallback;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;
import org.junit.jupiter.api.extension.TestInstanceFactoryContext;
import org.junit.jupiter.api.extension.TestInstancePreConstructCallback;
import org.junit.platform.commons.support.AnnotationSupport;
import tollkeeper.TollkeeperClient;

/** The extension behind {@link TollkeeperTest}. */
final class TollkeeperExtension
    implements TestInstancePreConstructCallback,
        BeforeAllCallback,
        BeforeEachCallback,
        AfterAllCallback,
        ParameterResolver {
  /** The servers outlive their test classes, because Spring caches contexts and their clients. */
  private static final Map<Path, TollkeeperServer> SERVERS = new ConcurrentHashMap<>();

  /** With the lifecycle PER_CLASS, the instance and its context are created before beforeAll. */
  @Override
  public void preConstructTestInstance(
      TestInstanceFactoryContext factory, ExtensionContext context) {
    redirectClients(findServer(context));
  }

  @Override
  public void beforeAll(ExtensionContext context) {
    redirectClients(findServer(context));
  }

  @Override
  public void beforeEach(ExtensionContext context) {
    redirectClients(findServer(context));
    findServer(context).orElseThrow().reset();
  }

  @Override
  public void afterAll(ExtensionContext context) {
    redirectClients(context.getParent().flatMap(TollkeeperExtension::findServer));
  }

  @Override
  public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
    return parameter.getParameter().getType() == TollkeeperServer.class;
  }

  @Override
  public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
    return findServer(context).orElseThrow();
  }

  /** Returns the server of the nearest class that has the annotation, and starts it if needed. */
  private static Optional<TollkeeperServer> findServer(ExtensionContext context) {
    return context
        .getTestClass()
        .flatMap(type -> AnnotationSupport.findAnnotation(type, TollkeeperTest.class))
        .map(test -> Path.of(test.policy()).toAbsolutePath().normalize())
        .map(policy -> SERVERS.computeIfAbsent(policy, TollkeeperServer::start))
        .or(() -> context.getParent().flatMap(TollkeeperExtension::findServer));
  }

  private static void redirectClients(Optional<TollkeeperServer> server) {
    server.ifPresentOrElse(
        running -> System.setProperty(TollkeeperClient.TEST_SERVER_PROPERTY, running.address()),
        () -> System.clearProperty(TollkeeperClient.TEST_SERVER_PROPERTY));
  }
}
